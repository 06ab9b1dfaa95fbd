//! Creates sockets in the Pod's network namespace.
//!
//! A socket stays in the namespace of the thread that created it, so only its creation has to run on a thread in that namespace.

use std::{
    future::poll_fn,
    io,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::runtime::Handle;

/// The Pod's own network namespace, or the node's.
pub(super) struct NetworkNamespace(Option<Arc<cni::Namespace>>);

impl NetworkNamespace {
    pub fn new(namespace: Option<Arc<cni::Namespace>>) -> Self {
        Self(namespace)
    }

    pub fn is_host(&self) -> bool {
        self.0.is_none()
    }

    /// Calls `create` in the namespace, within the caller's tokio runtime.
    pub fn enter<T: Send>(&self, create: impl FnOnce() -> T + Send) -> io::Result<T> {
        let Some(namespace) = &self.0 else { return Ok(create()) };
        let runtime = Handle::try_current().map_err(io::Error::other)?;

        namespace
            .enter(|| {
                let _runtime = runtime.enter();
                create()
            })
            .inspect_err(|error| tracing::error!(%error, "failed to enter the Pod's network namespace"))
    }

    /// Polls `create` in the namespace.
    pub async fn enter_async<T: Send>(&self, create: impl Future<Output = T> + Send) -> io::Result<T> {
        let mut create = pin!(create);
        poll_fn(|context| {
            let waker = context.waker();
            match self.enter(|| create.as_mut().poll(&mut Context::from_waker(waker))) {
                Ok(poll) => poll.map(Ok),
                Err(error) => Poll::Ready(Err(error)),
            }
        })
        .await
    }
}
