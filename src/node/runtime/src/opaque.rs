//! Hides a large type from the compiler's `Send` and `Sync` checks.

use std::{borrow::Borrow, fmt, ops::Deref};

/// A box whose content is checked for `Send` and `Sync` only where it is created.
///
/// rustc does not cache these checks between async functions. It would otherwise traverse all types of the Wasm runtime
/// for every future that can reach them, which is most of the time that this crate takes to compile. For the
/// same reason, callers box the content's futures.
pub struct Opaque<T>(Box<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    pub fn new(value: T) -> Self {
        Self(Box::new(value))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}

impl<T: fmt::Debug> fmt::Debug for Opaque<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, formatter)
    }
}
