//! Binds and releases host ports, and reports their state.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use cluster_network::{Problem, ProblemKind};
use ingress_config::{PortStatus, Protocol, ProxyStatus};
use tokio::{
    net::{TcpListener, TcpSocket},
    task::JoinHandle,
    time::timeout,
};

use crate::{
    Config, Shared,
    downstream::{Listener, Server},
};

/// The kernel caps this at `net.core.somaxconn`.
const BACKLOG: u32 = 4096;
/// How long requests in flight may delay the agent's shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Listeners {
    config: Config,
    shared: Arc<Shared>,
    /// Started with the first listener.
    server: Option<Arc<Server>>,
    /// By listener port.
    bound: BTreeMap<u16, (Arc<Listener>, JoinHandle<()>)>,
}

impl Listeners {
    pub fn new(config: Config, shared: Arc<Shared>) -> Self {
        Self { config, shared, server: None, bound: BTreeMap::new() }
    }

    pub fn has_failures(&self) -> bool {
        self.config.status.borrow().ports.values().any(|port| port.error.is_some())
    }

    /// Listens on exactly `ports`, as far as they can be bound.
    pub async fn sync(&mut self, ports: &BTreeMap<u16, Protocol>) {
        self.release_except(ports).await;

        let mut status = ProxyStatus::default();
        for (&port, &protocol) in ports {
            let (host_port, flag) = match port {
                80 => (self.config.http_port, Some("--ingress-http-port")),
                443 => (self.config.https_port, Some("--ingress-https-port")),
                _ => (port, None),
            };
            let port_status = match self.listen(port, protocol, host_port).await {
                Ok(host_port) => PortStatus { host_port, error: None },
                Err(error) => PortStatus { host_port, error: Some(bind_message(host_port, flag, &error)) },
            };
            status.ports.insert(port, port_status);
        }
        self.report(status);
    }

    /// Releases all ports and waits for requests in flight. The status is left alone, so that a restart does not change the
    /// addresses of every Ingress.
    pub async fn shut_down(mut self) {
        self.release_except(&BTreeMap::new()).await;
        if let Some(server) = &self.server
            && timeout(SHUTDOWN_TIMEOUT, server.closed()).await.is_err()
        {
            tracing::info!("closing ingress connections that are still in use");
        }
    }

    async fn release_except(&mut self, ports: &BTreeMap<u16, Protocol>) {
        let unneeded = self.bound.extract_if(.., |port, (listener, _)| ports.get(port) != Some(&listener.key.1));
        for (_, (listener, task)) in unneeded.collect::<Vec<_>>() {
            // The socket is closed once the task has ended.
            task.abort();
            let _ = task.await;
            self.server.iter().for_each(|server| server.drain(&listener));
            tracing::info!(port = listener.host_port, "released ingress port");
        }
    }

    /// Returns the host port, which the kernel picks if `host_port` is 0.
    async fn listen(&mut self, port: u16, protocol: Protocol, host_port: u16) -> io::Result<u16> {
        if let Some((listener, _)) = self.bound.get(&port) {
            return Ok(listener.host_port);
        }

        let socket = bind(self.config.listen_ip, host_port)?;
        let host_port = socket.local_addr()?.port();
        let server = match self.server.clone() {
            Some(server) => server,
            None => Arc::new(Server::start(self.shared.clone(), self.config.threads.get()).await?),
        };
        self.server = Some(server.clone());

        let listener = Arc::new(Listener::new(&self.shared, (port, protocol), host_port));
        let accepting = listener.clone();
        let task = tokio::spawn(net_utils::accept_inheritable(socket, move |socket, peer| {
            if let Err(error) = server.serve(&accepting, socket, peer) {
                tracing::debug!(%peer, %error, "rejected client connection");
            }
        }));
        self.bound.insert(port, (listener, task));
        tracing::info!(port = host_port, ?protocol, "listening for ingress traffic");
        Ok(host_port)
    }

    fn report(&self, status: ProxyStatus) {
        let key = |port: u16| format!("ingress/port/{port}");
        let previous = self.config.status.borrow().clone();
        if previous == status {
            return;
        }

        for &port in previous.ports.keys().chain(status.ports.keys()) {
            match status.ports.get(&port).and_then(|port| port.error.clone()) {
                Some(message) => {
                    let problem = Problem {
                        kind: ProblemKind::HostPortConflict,
                        reason: "IngressPortUnavailable",
                        message,
                        object: None,
                    };
                    self.config.problems.set(key(port), problem);
                }
                None => self.config.problems.clear(&key(port)),
            }
        }
        self.config.status.send_replace(status);
    }
}

fn bind(ip: IpAddr, port: u16) -> io::Result<TcpListener> {
    let (socket, ip) = match ip {
        IpAddr::V4(_) => (TcpSocket::new_v4()?, ip),
        IpAddr::V6(_) => match TcpSocket::new_v6() {
            Ok(socket) => {
                rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
                (socket, ip)
            }
            Err(_) if ip == Ipv6Addr::UNSPECIFIED => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
            Err(error) => return Err(error),
        },
    };
    if let Some(listener) = net_utils::inherited::take_listener(SocketAddr::new(ip, port)) {
        return TcpListener::from_std(listener);
    }

    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(ip, port))?;
    socket.listen(BACKLOG)
}

/// `flag` moves the port; a Gateway's other ports have none.
fn bind_message(port: u16, flag: Option<&str>, error: &io::Error) -> String {
    let setting = flag.map_or_else(|| "in the Gateway's listener".to_owned(), |flag| format!("with {flag}"));
    let hint = match error.kind() {
        ErrorKind::AddrInUse => format!("; stop the process that uses it, or choose another port {setting}"),
        ErrorKind::PermissionDenied => format!("; run as root, or choose a port of 1024 or above {setting}"),
        _ => String::new(),
    };
    format!("failed to listen on port {port} for ingress: {error}{hint}")
}
