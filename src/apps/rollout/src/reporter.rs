//! The receiver of an operation's events.

use std::sync::Arc;

/// Passes events to the caller of an operation, which prints or logs them.
pub struct Reporter<E>(Arc<dyn Fn(E) + Send + Sync>);

impl<E> Reporter<E> {
    /// The operation waits while `receive` handles one of its events.
    pub fn new(receive: impl Fn(E) + Send + Sync + 'static) -> Self {
        Self(Arc::new(receive))
    }

    /// Passes on one event.
    pub fn report(&self, event: impl Into<E>) {
        (self.0)(event.into());
    }
}

impl<E> Clone for Reporter<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}
