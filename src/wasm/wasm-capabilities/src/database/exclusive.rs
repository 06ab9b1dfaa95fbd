//! A pooled connection that runs one exchange at a time, in its caller's task.

use tokio::sync::Mutex;

use super::{Poolable, ServerUrl};

/// The protocol state of an [`Exclusive`].
pub(crate) trait Client: Send + 'static {
    /// Returns whether the server has neither closed the connection nor sent anything unprompted.
    fn is_idle(&mut self) -> bool;

    /// See [`Poolable::reset`].
    fn reset(&mut self) -> impl Future<Output = bool> + Send {
        async { true }
    }
}

pub(crate) struct Exclusive<C> {
    pub url: ServerUrl,
    /// An exchange takes the client, and puts it back once it is complete. One that fails or is cancelled so closes the connection.
    pub client: Mutex<Option<C>>,
}

impl<C> Exclusive<C> {
    pub fn new(url: ServerUrl, client: C) -> Self {
        Self { url, client: Mutex::new(Some(client)) }
    }
}

impl<C: Client> Poolable for Exclusive<C> {
    type Key = ServerUrl;

    fn key(&self) -> &ServerUrl {
        &self.url
    }

    fn is_closed(&self) -> bool {
        !self.client.try_lock().is_ok_and(|mut client| client.as_mut().is_some_and(C::is_idle))
    }

    async fn reset(&self) -> bool {
        match &mut *self.client.lock().await {
            Some(client) => client.reset().await,
            None => false,
        }
    }
}
