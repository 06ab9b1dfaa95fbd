//! Listeners on the addresses of remote Pods, which any process may bind because they are loopback addresses.
//!
//! Without the privileges for a [`redirect`](super::redirect), the runtime requests a listener before a guest connects or sends
//! ([`runtime_ipc::mesh`]). Redirected UDP uses the listeners too, for the source address of replies.

use std::{
    collections::{HashMap, HashSet},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use cluster_network::{HOST_PORT_CONFLICT, Problem, ProblemKind};
use parking_lot::Mutex;
use runtime_ipc::{
    mesh::{self, Protocol},
    rpc,
};
use tokio::{net::TcpListener, time::sleep};

use super::{StreamTunnel, udp_listener::UdpListener};

/// A listener is closed after one full interval without use. The guarantee of [`mesh::LISTENER_LIFETIME`] depends on this.
const SWEEP_INTERVAL: Duration = mesh::LISTENER_LIFETIME;
const LISTENERS_MAX: usize = 4096;
const CONFLICT_REPORT_DURATION: Duration = Duration::from_secs(300);
const CONFLICTS_MAX: usize = 16;
const UNUSED_LOOPBACK_IP: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 254);

type Key = (Protocol, SocketAddr);

/// The open listeners of a node.
pub struct Listeners {
    tunnel: Arc<StreamTunnel>,
    entries: Mutex<HashMap<Key, Entry>>,
    /// The UDP ports with a reported conflict.
    conflicts: Mutex<HashSet<u16>>,
}

struct Entry {
    was_used: bool,
    /// Dangling for TCP.
    udp: Weak<UdpListener>,
}

impl Listeners {
    pub fn new(tunnel: Arc<StreamTunnel>) -> Arc<Self> {
        Arc::new(Self { tunnel, entries: Mutex::default(), conflicts: Mutex::default() })
    }

    pub fn tunnel(&self) -> &Arc<StreamTunnel> {
        &self.tunnel
    }

    /// Serves the runtime's requests on the agent's `socket`.
    pub fn serve_guests(self: &Arc<Self>, socket: Option<&rpc::Server>) {
        let listeners = self.clone();
        let open = move |protocol, pod| match listeners.open((protocol, pod)) {
            Ok(_) => {}
            // Another agent on this host listens there, or the guest is replying to a tunnelled flow.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => tracing::warn!(%pod, %error, "failed to listen for a Pod on another node"),
        };

        let cause = match socket.map(|socket| mesh::serve(socket, open)) {
            Some(Ok(())) => return,
            Some(Err(error)) => error.to_string(),
            None => "the agent failed to open its socket for the runtime; see its log".to_owned(),
        };
        let message = format!("Wasm guests cannot reach Pod IPs on other nodes: {cause}");
        let problem = Problem { kind: ProblemKind::NetworkDegraded, reason: "TunnelFailed", message, object: None };
        self.tunnel.context.problems.set("node-tunnel/guests", problem);
    }

    /// Forwards a datagram that the kernel has redirected.
    pub fn forward_udp(self: &Arc<Self>, datagram: &[u8], client: SocketAddr, pod: SocketAddr) {
        match self.open((Protocol::Udp, pod)).map(|listener| listener.upgrade()) {
            Ok(Some(listener)) => listener.forward(datagram, client),
            Ok(None) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => self.report_conflict(pod.port()),
            Err(error) => tracing::debug!(%pod, %error, "failed to listen for a Pod on another node"),
        }
    }

    /// Ensures that there is a listener, unless the Pod is not remote.
    fn open(self: &Arc<Self>, key @ (protocol, pod): Key) -> io::Result<Weak<UdpListener>> {
        if !self.tunnel.is_remote(pod.ip()) {
            return Ok(Weak::new());
        }

        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(&key) {
            entry.was_used = true;
            return Ok(entry.udp.clone());
        }
        if entries.len() >= LISTENERS_MAX {
            return Err(io::Error::other(format!("the limit of {LISTENERS_MAX} listeners is reached")));
        }

        let udp = match protocol {
            Protocol::Tcp => self.listen_tcp(pod).map(|()| Weak::new())?,
            Protocol::Udp => self.listen_udp(pod)?,
        };
        entries.insert(key, Entry { was_used: false, udp: udp.clone() });
        Ok(udp)
    }

    fn listen_tcp(self: &Arc<Self>, pod: SocketAddr) -> io::Result<()> {
        let listener = std::net::TcpListener::bind(cni::dial_address(pod))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let tunnel = self.tunnel.clone();

        let serve = net_utils::accept(listener, move |client, _| tunnel.spawn_forward_tcp(client, pod));
        self.spawn_until_idle((Protocol::Tcp, pod), serve);
        Ok(())
    }

    fn listen_udp(self: &Arc<Self>, pod: SocketAddr) -> io::Result<Weak<UdpListener>> {
        let listener = UdpListener::bind(self.tunnel.clone(), pod)?;
        let handle = Arc::downgrade(&listener);

        self.spawn_until_idle((Protocol::Udp, pod), async move { listener.serve().await });
        Ok(handle)
    }

    fn spawn_until_idle(self: &Arc<Self>, key: Key, serve: impl Future<Output = ()> + Send + 'static) {
        let listeners = self.clone();
        self.tunnel.context.tasks.spawn("tunnel-listener", async move {
            let mut serve = Box::pin(serve);
            loop {
                let has_failed = tokio::select! {
                    () = &mut serve => true,
                    () = sleep(SWEEP_INTERVAL) => false,
                };

                let mut entries = listeners.entries.lock();
                if has_failed || !entries.get_mut(&key).is_some_and(Entry::take_used) {
                    // The socket is closed under the lock, so that the next request can bind the address again.
                    drop(serve);
                    entries.remove(&key);
                    return;
                }
            }
        });
    }

    /// Reports a conflict for [`CONFLICT_REPORT_DURATION`]. The next datagram after that reports it again.
    fn report_conflict(self: &Arc<Self>, port: u16) {
        let mut conflicts = self.conflicts.lock();
        if conflicts.len() >= CONFLICTS_MAX || conflicts.contains(&port) || !has_wildcard_listener(port) {
            return;
        }
        conflicts.insert(port);

        let message = format!(
            "UDP port {port} of Pods on other nodes is unreachable, because a process on this host listens on 0.0.0.0:{port}: \
             bind that process to specific addresses"
        );
        let problem =
            Problem { kind: ProblemKind::HostPortConflict, reason: HOST_PORT_CONFLICT, message, object: None };
        let listeners = self.clone();
        let key = format!("node-tunnel/UDP/{port}");
        self.tunnel.context.problems.set(&key, problem);

        self.tunnel.context.tasks.spawn("tunnel-conflict", async move {
            sleep(CONFLICT_REPORT_DURATION).await;
            listeners.tunnel.context.problems.clear(&key);
            listeners.conflicts.lock().remove(&port);
        });
    }
}

/// Tells a host process from the tunnel's own sockets, which are bound to Pod IPs.
fn has_wildcard_listener(port: u16) -> bool {
    std::net::UdpSocket::bind((UNUSED_LOOPBACK_IP, port)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

impl Entry {
    fn take_used(&mut self) -> bool {
        std::mem::take(&mut self.was_used) || self.udp.upgrade().is_some_and(|listener| listener.has_flows())
    }
}
