//! Accepts the connections of HTTP containers.
//!
//! In the [`SharedNamespace`], the supervisor can redirect the ports of all Pods to one listener per IP family, so a container holds no
//! descriptor. Otherwise a container has its own sockets: in the node's namespace, that is what reserves its port
//! against the host's processes.
//!
//! Those sockets are [`inherited`] in an upgrade, and are named by their addresses.

use std::{
    collections::BTreeMap, convert::Infallible, fmt, future::poll_fn, io, net::SocketAddr, sync::Arc, task::Poll,
    time::Duration,
};

use component_base::tasks::supervised;
use net_utils::inherited::{self, Inheritable};
use parking_lot::RwLock;
use rustix::io::Errno;
use tokio::net::{TcpListener, TcpStream};

use super::HttpServer;
use crate::{Supervisor, network::PodNetwork};

const BACKLOG: u32 = 1024;
/// The pause after a failed `accept`, which typically means that the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(10);

type Socket = Inheritable<TcpListener>;

/// The addresses on which one container accepts connections. Dropping this value closes them.
#[derive(Default)]
pub(crate) struct Listeners {
    sockets: Vec<Socket>,
    registrations: Vec<Registration>,
}

impl Listeners {
    /// Listens on the Pod's `port` in each of its IP families. Must be called on the shared HTTP executor.
    pub fn open(
        network: &PodNetwork,
        port: u16,
        server: &Arc<HttpServer>,
        supervisor: &Arc<dyn Supervisor>,
    ) -> io::Result<Self> {
        let mut listeners = Self::default();
        for address in network.listen_addresses(port) {
            let added = listeners.add(network, address, server, supervisor);
            added.map_err(|error| io::Error::new(error.kind(), format!("failed to listen on {address}: {error}")))?;
        }

        listeners.sockets.shrink_to_fit();
        listeners.registrations.shrink_to_fit();
        Ok(listeners)
    }

    fn add(
        &mut self,
        network: &PodNetwork,
        address: SocketAddr,
        server: &Arc<HttpServer>,
        supervisor: &Arc<dyn Supervisor>,
    ) -> io::Result<()> {
        let name = address.to_string();
        if let Some(socket) = inherited::take(&name) {
            self.sockets.push(Socket::new(name, Arc::new(TcpListener::from_std(socket.into())?)));
            return Ok(());
        }

        // Even if the socket is not needed, this detects a command of the same Pod that listens on the port.
        let socket = network.bind(address)?;

        match network.shared_namespace().filter(|_| supervisor.redirects_port()) {
            Some(namespace) => self.registrations.push(namespace.register(address, server, supervisor)?),
            None => self.sockets.push(Socket::new(name, Arc::new(socket.listen(BACKLOG)?))),
        }
        Ok(())
    }

    /// Passes the connections of the container's own sockets to `server`.
    pub async fn accept(&self, server: &Arc<HttpServer>) -> Infallible {
        loop {
            server.spawn_connection(accept_any(&self.sockets).await);
        }
    }
}

/// The redirected ports of this process in the network namespace of all Wasm-only Pods, in the kernel datapath.
#[derive(Default)]
pub struct SharedNamespace {
    servers: RwLock<BTreeMap<SocketAddr, Arc<HttpServer>>>,
}

/// Keeps the connections to `address` going to a container.
struct Registration {
    namespace: Arc<SharedNamespace>,
    address: SocketAddr,
    supervisor: Arc<dyn Supervisor>,
}

impl SharedNamespace {
    /// Returns whether an HTTP container has `address`, which the kernel would still let a guest bind.
    pub(crate) fn is_registered(&self, address: SocketAddr) -> bool {
        self.servers.read().contains_key(&address)
    }

    /// Serves a shared listener on the current executor, until that shuts down.
    pub(crate) fn accept(self: &Arc<Self>, listener: std::net::TcpListener) -> io::Result<()> {
        let socket = Socket::new(listener.local_addr()?.to_string(), Arc::new(TcpListener::from_std(listener)?));
        tokio::spawn(supervised("wasm-listener", self.clone().dispatch(socket)));
        Ok(())
    }

    fn register(
        self: &Arc<Self>,
        address: SocketAddr,
        server: &Arc<HttpServer>,
        supervisor: &Arc<dyn Supervisor>,
    ) -> io::Result<Registration> {
        let mut servers = self.servers.write();
        if servers.contains_key(&address) {
            return Err(Errno::ADDRINUSE.into());
        }

        servers.insert(address, server.clone());
        Ok(Registration { namespace: self.clone(), address, supervisor: supervisor.clone() })
    }

    /// Passes each connection to the container that has its local address.
    async fn dispatch(self: Arc<Self>, socket: Socket) -> Infallible {
        loop {
            let stream = accept_any(std::slice::from_ref(&socket)).await;
            let server = stream.local_addr().ok().and_then(|address| self.servers.read().get(&address).cloned());
            match server {
                Some(server) => server.spawn_connection(stream),
                // The container stopped while the connection was queued. Closing its own listener would reset it too.
                None => {
                    let _ = stream.set_zero_linger();
                }
            }
        }
    }
}

impl fmt::Debug for SharedNamespace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SharedNamespace").finish_non_exhaustive()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // The report must precede the start of the next container with this address.
        self.supervisor.port_closed();
        self.namespace.servers.write().remove(&self.address);
    }
}

/// Never resolves without sockets.
async fn accept_any(sockets: &[Socket]) -> TcpStream {
    loop {
        let accepted = poll_fn(|context| {
            sockets.iter().map(|socket| socket.poll_accept(context)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        });
        match accepted.await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!(%error, "failed to accept a connection to a container"),
        }
        // Boxed, because every idle container holds this future.
        Box::pin(tokio::time::sleep(ACCEPT_BACKOFF)).await;
    }
}
