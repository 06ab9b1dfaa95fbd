//! Creates sockets in the Pod's network namespace.
//!
//! A socket stays in the namespace of the thread that created it, so only its creation has to run in that namespace.

use std::{future::poll_fn, io, pin::pin, sync::Arc, task::Poll};

use cni::Namespace;

use crate::SharedNamespace;

/// The network namespace of a Pod's sockets.
#[derive(Debug, Clone)]
pub enum NetworkNamespace {
    /// The node's: for `hostNetwork`, and for Wasm-only Pods in the userspace datapath.
    Node,
    /// The one that all Wasm-only Pods share in the kernel datapath.
    Shared(Arc<SharedNamespace>),
    /// The Pod's own, if it has Linux containers or CNI plugins are used.
    Pod(Arc<Namespace>),
}

impl NetworkNamespace {
    /// Calls `create` in the namespace.
    pub(super) fn enter<T>(&self, create: impl FnOnce() -> T) -> io::Result<T> {
        match self {
            Self::Node => Ok(create()),
            Self::Shared(shared) => shared.namespace.enter(create),
            Self::Pod(namespace) => namespace.enter(create),
        }
    }

    /// Polls `create` in the namespace.
    pub(super) async fn enter_async<T>(&self, create: impl Future<Output = T>) -> io::Result<T> {
        let mut create = pin!(create);
        poll_fn(|context| match self.enter(|| create.as_mut().poll(context)) {
            Ok(poll) => poll.map(Ok),
            Err(error) => Poll::Ready(Err(error)),
        })
        .await
    }
}
