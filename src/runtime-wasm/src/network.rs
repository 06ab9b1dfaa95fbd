//! Where the sockets of a pod's guests are made: usually in the node's network, and in the pod's own where it has one.
//!
//! A socket is made in the network of the thread that makes it, and stays there whatever thread uses it. So only that one
//! step is done elsewhere, by a thread that [`Namespace::enter`] has for it.
//!
//! From the node's network the way to a pod of another machine may have to be asked for ([`runtime_ipc::mesh`]).

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    path::Path,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

use cni::Namespace;
use tokio::runtime::Handle;

/// The network of a container's guests.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    own: Option<Arc<Namespace>>,
    /// Where the agent is asked for the way.
    mesh: Arc<Path>,
}

impl Network {
    pub fn new(own: Option<Arc<Namespace>>, mesh: Arc<Path>) -> Self {
        Self { own, mesh }
    }

    /// Returns when a connection to `address` may be made.
    pub async fn prepare(&self, address: SocketAddr) {
        // What leaves a pod's own network is the kernel's to lead.
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        if self.own.is_none() && cni::is_cluster_address(address.ip()) {
            runtime_ipc::mesh::prepare(&self.mesh, address).await;
        }
    }

    /// Makes a socket there.
    pub fn open<T: Send>(&self, open: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match &self.own {
            Some(own) => own.enter(open)?,
            None => open(),
        }
    }

    /// Drives `work` there, which makes a socket. To be called on a tokio runtime.
    pub async fn drive<T: Send>(&self, work: impl Future<Output = T> + Send) -> io::Result<T> {
        let Some(own) = &self.own else { return Ok(work.await) };
        let (mut work, runtime) = (pin!(work), Handle::current());
        poll_fn(|context| {
            let waker = context.waker();
            let polled = own.enter(|| {
                let _on_this_runtime = runtime.enter();
                work.as_mut().poll(&mut Context::from_waker(waker))
            });
            match polled {
                Ok(polled) => polled.map(Ok),
                Err(error) => Poll::Ready(Err(error)),
            }
        })
        .await
    }
}
