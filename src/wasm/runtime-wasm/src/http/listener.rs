//! Accepts the connections of HTTP containers.
//!
//! In the [`SharedNamespace`], one listener per IP family serves all Pods and ports, so a container holds no
//! descriptor. Everywhere else a container has its own sockets: in the node's namespace, that is what reserves its port
//! against the host's processes.
//!
//! All listeners are [`inherited`] by the next runtime in an upgrade.

use std::{
    collections::BTreeMap, convert::Infallible, fmt, future::poll_fn, io, net::SocketAddr, sync::Arc, task::Poll,
    time::Duration,
};

use cni::{Namespace, NetworkError, kernel::TcpRedirect};
use component_base::tasks::supervised;
use net_utils::inherited::{self, Inheritable};
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tokio_util::task::AbortOnDropHandle;

use super::HttpServer;
use crate::network::PodNetwork;

const BACKLOG: u32 = 1024;
/// The pause after a failed `accept`, which typically means that the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(10);

type Servers = RwLock<BTreeMap<SocketAddr, Arc<HttpServer>>>;
type Socket = Inheritable<TcpListener>;

/// The addresses on which one container accepts connections. Dropping this value closes them.
#[derive(Default)]
pub(crate) struct Listeners {
    sockets: Vec<Socket>,
    registrations: Vec<Registration>,
}

impl Listeners {
    /// Listens on the Pod's `port` in each of its IP families. Must be called on the shared HTTP executor.
    pub fn open(network: &PodNetwork, port: u16, server: &Arc<HttpServer>) -> io::Result<Self> {
        let mut listeners = Self::default();
        for address in network.listen_addresses(port) {
            let added = listeners.add(network, address, server);
            added.map_err(|error| io::Error::new(error.kind(), format!("failed to listen on {address}: {error}")))?;
        }

        listeners.sockets.shrink_to_fit();
        listeners.registrations.shrink_to_fit();
        Ok(listeners)
    }

    fn add(&mut self, network: &PodNetwork, address: SocketAddr, server: &Arc<HttpServer>) -> io::Result<()> {
        let name = format!("http/{}/{address}", network.namespace_inode()?);
        if let Some(socket) = inherited::take(&name) {
            self.sockets.push(Socket::new(name, Arc::new(TcpListener::from_std(socket.into())?)));
            return Ok(());
        }

        // Even if the socket is not needed, this detects a command of the same Pod that listens on the port.
        let socket = network.bind(address)?;

        match network.shared_namespace().map_or(Ok(None), |namespace| namespace.register(address, server))? {
            Some(registration) => self.registrations.push(registration),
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

/// The network namespace of all Wasm-only Pods in the kernel datapath, with its listeners.
pub struct SharedNamespace {
    pub(crate) namespace: Arc<Namespace>,
    /// For IPv4 and IPv6. Lock order: these before `servers`.
    listeners: [Mutex<SharedListener>; 2],
    servers: Arc<Servers>,
    /// While true, registrations are only staged and connections wait in the backlog.
    is_resuming: watch::Sender<bool>,
}

#[derive(Default)]
enum SharedListener {
    #[default]
    Closed,
    Open {
        redirect: TcpRedirect,
        _acceptor: AbortOnDropHandle<Infallible>,
    },
    /// The kernel lacks `tproxy`.
    Unsupported,
}

/// Keeps the connections to `address` going to a container.
struct Registration {
    namespace: Arc<SharedNamespace>,
    address: SocketAddr,
}

impl SharedNamespace {
    /// The listeners are opened for the first HTTP container.
    pub fn new(namespace: Arc<Namespace>) -> Arc<Self> {
        Arc::new(Self {
            namespace,
            listeners: Default::default(),
            servers: Arc::default(),
            is_resuming: watch::Sender::new(false),
        })
    }

    /// Awaits `resume`, and then opens the ports of the containers that it has started all at once. Until then the
    /// previous runtime's ports stay open.
    pub async fn resuming(&self, resume: impl Future<Output = ()>) {
        self.is_resuming.send_replace(true);
        resume.await;
        self.is_resuming.send_replace(false);

        for listener in &self.listeners {
            if let SharedListener::Open { redirect, .. } = &mut *listener.lock()
                && let Err(error) = redirect.commit()
            {
                tracing::error!(%error, "failed to open the ports of resumed HTTP containers");
            }
        }
    }

    /// Returns whether an HTTP container has `address`, which the kernel would still let a guest bind.
    pub(crate) fn is_registered(&self, address: SocketAddr) -> bool {
        self.servers.read().contains_key(&address)
    }

    /// Returns `None` if the container needs a socket of its own.
    fn register(self: &Arc<Self>, address: SocketAddr, server: &Arc<HttpServer>) -> io::Result<Option<Registration>> {
        let mut listener = self.listener(address).lock();
        if matches!(*listener, SharedListener::Closed) {
            *listener = self.open_listener(address.is_ipv6())?;
        }
        let SharedListener::Open { redirect, .. } = &mut *listener else { return Ok(None) };
        if self.is_registered(address) {
            return Err(Errno::ADDRINUSE.into());
        }

        // The first connection can arrive before the redirect returns.
        self.servers.write().insert(address, server.clone());
        if *self.is_resuming.borrow() {
            redirect.stage(address);
        } else if let Err(error) = redirect.insert(address) {
            self.servers.write().remove(&address);
            return Err(io::Error::other(error));
        }
        Ok(Some(Registration { namespace: self.clone(), address }))
    }

    fn open_listener(&self, is_ipv6: bool) -> io::Result<SharedListener> {
        let name =
            format!("http/{}/{}", rustix::fs::fstat(&self.namespace)?.st_ino, if is_ipv6 { "ipv6" } else { "ipv4" });
        let inherited = inherited::take(&name).map(Into::into);
        let is_supported = inherited.is_some();
        let (mut redirect, socket) = TcpRedirect::new(&self.namespace, is_ipv6, inherited).map_err(io::Error::other)?;

        let checked = if is_supported { Ok(()) } else { redirect.commit() };
        match checked {
            Ok(()) => {
                let socket = Socket::new(name, Arc::new(TcpListener::from_std(socket)?));
                let accepting = dispatch(socket, self.servers.clone(), self.is_resuming.subscribe());
                let acceptor = tokio::spawn(supervised("wasm-listener", accepting));
                Ok(SharedListener::Open { redirect, _acceptor: AbortOnDropHandle::new(acceptor) })
            }
            Err(NetworkError::Nftables(error)) => {
                tracing::warn!(%error, "each HTTP Pod needs its own listener; enable CONFIG_NFT_TPROXY to share one");
                Ok(SharedListener::Unsupported)
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn listener(&self, address: SocketAddr) -> &Mutex<SharedListener> {
        &self.listeners[usize::from(address.is_ipv6())]
    }
}

impl fmt::Debug for SharedNamespace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SharedNamespace").finish_non_exhaustive()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut listener = self.namespace.listener(self.address).lock();
        if let SharedListener::Open { redirect, .. } = &mut *listener
            && !inherited::is_handed_over()
            && let Err(error) = redirect.remove(self.address)
        {
            tracing::warn!(%error, address = %self.address, "failed to close the port of an HTTP container");
        }
        self.namespace.servers.write().remove(&self.address);
    }
}

/// Passes each connection to the container that has its local address.
async fn dispatch(socket: Socket, servers: Arc<Servers>, mut is_resuming: watch::Receiver<bool>) -> Infallible {
    // The namespace owns the sender and this task.
    let _ = is_resuming.wait_for(|is_resuming| !is_resuming).await;

    loop {
        let stream = accept_any(std::slice::from_ref(&socket)).await;
        let server = stream.local_addr().ok().and_then(|address| servers.read().get(&address).cloned());
        match server {
            Some(server) => server.spawn_connection(stream),
            // The container stopped while the connection was queued. Closing its own listener would reset it too.
            None => {
                let _ = stream.set_zero_linger();
            }
        }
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
