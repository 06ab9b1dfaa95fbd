//! The sockets of frontends, with one task each.
//!
//! In the userspace datapath every frontend has a socket, and that is the whole backend. In the kernel datapath only
//! frontends on the node's own addresses have one. It reserves the port, so that DNAT never takes a port from a host
//! process, and it relays connections to loopback, which DNAT cannot do without `route_localnet`. It also relays those that
//! have to pass the host's input rules, which DNAT would bypass.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use cluster_network::Datapath;
use component_base::tasks::supervised;
use net_utils::{accept_inheritable, connections::ConnectionLimiter, inherited};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    health_check,
    model::{Frontend, FrontendKey, FrontendKind, Protocol},
    relay::{Balancer, Relay, reset},
};

const BACKLOG: i32 = 1024;
/// A loopback IP that no Pod or Service has, so only a socket on the wildcard address makes binding it fail.
const UNUSED_IP: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 253);
/// How long a closed UDP socket may still occupy its port, because every child process holds a copy between `fork` and
/// `exec`. Unlike a TCP listener it cannot be shut down, and no event reports that the last copy is closed.
const UDP_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
const UDP_RELEASE_RETRY_DELAY: Duration = Duration::from_millis(1);

/// The sockets of all frontends. Dropping this closes them.
pub struct Listeners {
    node_ip: IpAddr,
    server: Arc<Server>,
    balancers: HashMap<FrontendKey, Arc<Balancer>>,
    tasks: HashMap<FrontendKey, AbortOnDropHandle<()>>,
    failures: BTreeMap<FrontendKey, BindFailure>,
    /// Recently closed UDP sockets, oldest first, each with the time by which it is released.
    closed_udp: VecDeque<(FrontendKey, Instant)>,
}

/// The reason why a frontend has no socket.
pub struct BindFailure {
    pub error: io::Error,
    /// Whether the port is in use on the wildcard address, and not just on the frontend's IP.
    pub is_wildcard_in_use: bool,
}

/// The state that the tasks of all sockets share.
struct Server {
    datapath: Datapath,
    relay: Arc<Relay>,
    is_healthy: AtomicBool,
    health_checks: ConnectionLimiter,
}

impl Listeners {
    pub fn new(datapath: Datapath, node_ip: IpAddr, relay: Arc<Relay>) -> Self {
        let server =
            Arc::new(Server { datapath, relay, is_healthy: AtomicBool::new(true), health_checks: Default::default() });
        Self {
            node_ip,
            server,
            balancers: HashMap::new(),
            tasks: HashMap::new(),
            failures: BTreeMap::new(),
            closed_udp: VecDeque::new(),
        }
    }

    /// Adds, updates or removes a frontend. A removed frontend's socket is closed when this returns.
    pub async fn update(&mut self, key: FrontendKey, frontend: Option<&Arc<Frontend>>) {
        match (frontend.filter(|frontend| self.needs_socket(frontend)), self.balancers.get(&key)) {
            (Some(frontend), Some(balancer)) => balancer.update(frontend.clone()),
            (Some(frontend), None) => {
                self.balancers.insert(key, Balancer::new(frontend.clone()));
                self.rebind(key).await;
            }
            (None, Some(balancer)) => {
                balancer.close();
                self.balancers.remove(&key);
                self.failures.remove(&key);
                self.rebind(key).await;
            }
            (None, None) => {}
        }
    }

    /// Binds the addresses that failed before.
    pub async fn retry(&mut self) {
        for key in self.failures.keys().copied().collect::<Vec<_>>() {
            self.rebind(key).await;
        }
    }

    pub fn failures(&self) -> impl Iterator<Item = (Arc<Frontend>, &BindFailure)> {
        self.failures.iter().filter_map(|(key, failure)| Some((self.balancers.get(key)?.frontend(), failure)))
    }

    /// Whether the proxy holds the port of `key`.
    pub fn is_bound(&self, key: FrontendKey) -> bool {
        self.tasks.contains_key(&key) || self.tasks.contains_key(&key.to_wildcard())
    }

    /// While this is false, health checks fail regardless of endpoints.
    pub fn set_healthy(&self, is_healthy: bool) {
        self.server.is_healthy.store(is_healthy, Ordering::Relaxed);
    }

    fn needs_socket(&self, frontend: &Frontend) -> bool {
        let key = frontend.key;
        let is_on_node =
            key.is_wildcard() || key.address.ip() == self.node_ip || frontend.kind == FrontendKind::Localhost;
        match self.server.datapath {
            _ if frontend.kind == FrontendKind::NodeLocal => false,
            Datapath::Userspace => true,
            // Opening an SCTP socket would load the kernel module, which breaks SCTP stacks in userspace.
            Datapath::Kernel => is_on_node && key.protocol != Protocol::Sctp,
        }
    }

    /// Closes the socket of `key`, and opens it if the frontend still exists. A node port takes precedence over a
    /// frontend with the same port on the node's IP or on localhost, whose port it then reserves too.
    async fn rebind(&mut self, key: FrontendKey) {
        let local =
            [self.node_ip, Ipv4Addr::LOCALHOST.into()].map(|ip| FrontendKey::new(key.protocol, ip, key.address.port()));
        let mut keys = vec![key];
        keys.extend(local.into_iter().filter(|local| local.to_wildcard() == key));

        for key in &keys {
            self.close(*key).await;
        }
        for key in keys {
            self.open(key).await;
        }
    }

    async fn close(&mut self, key: FrontendKey) {
        let Some(task) = self.tasks.remove(&key) else { return };
        task.abort();
        let _cancelled = task.await;

        if key.protocol == Protocol::Udp {
            let now = Instant::now();
            self.closed_udp.drain(..self.closed_udp.partition_point(|(_, released)| *released <= now));
            self.closed_udp.push_back((key, now + UDP_RELEASE_TIMEOUT));
        }
    }

    /// Binds `key`, and waits for a socket of this proxy that may still occupy the port.
    async fn bind_after_release(&self, key: FrontendKey) -> io::Result<OwnedFd> {
        if key.protocol == Protocol::Tcp
            && let Some(listener) = inherited::take_listener(cni::dial_address(key.address))
        {
            return Ok(listener.into());
        }

        let may_occupy = |(closed, released): &(FrontendKey, Instant)| {
            let overlaps = *closed == key || *closed == key.to_wildcard() || closed.to_wildcard() == key;
            overlaps && *released > Instant::now()
        };
        loop {
            match bind(key) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && self.closed_udp.iter().any(may_occupy) => {
                    sleep(UDP_RELEASE_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn open(&mut self, key: FrontendKey) {
        let previous_failure = self.failures.remove(&key);
        let Some(balancer) = self.balancers.get(&key).filter(|_| !self.is_bound(key)) else { return };

        let socket = self.bind_after_release(key).await;
        match socket.and_then(|socket| self.server.clone().spawn(key.protocol, socket, balancer.clone())) {
            Ok(task) => {
                self.tasks.insert(key, task);
            }
            // A retry would take the port while the host process restarts.
            Err(error) if balancer.frontend().kind == FrontendKind::Localhost => {
                let service = &balancer.frontend().service;
                tracing::info!(%service, address = %key, %error, "not serving Service on localhost");
            }
            Err(error) => {
                if previous_failure.is_none() {
                    let service = &balancer.frontend().service;
                    tracing::warn!(%service, address = %key, %error, "failed to listen for Service; retrying");
                }

                let probe = FrontendKey::new(key.protocol, UNUSED_IP.into(), key.address.port());
                let is_wildcard_in_use = bind(probe).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
                self.failures.insert(key, BindFailure { error, is_wildcard_in_use });
            }
        }
    }
}

impl Server {
    fn spawn(
        self: Arc<Self>,
        protocol: Protocol,
        socket: OwnedFd,
        balancer: Arc<Balancer>,
    ) -> io::Result<AbortOnDropHandle<()>> {
        let task = if protocol == Protocol::Udp {
            let socket = UdpSocket::from_std(socket.into())?;
            let relaying = async move { self.relay.serve_udp(socket, &balancer, |client| self.relays(client)).await };
            tokio::spawn(supervised("service-listener", relaying))
        } else {
            rustix::net::listen(&socket, BACKLOG)?;
            let accepting = accept_inheritable(TcpListener::from_std(socket.into())?, move |client, source| {
                tokio::spawn(self.clone().serve(client, source.ip(), balancer.clone()));
            });
            tokio::spawn(supervised("service-listener", accepting))
        };
        Ok(AbortOnDropHandle::new(task))
    }

    async fn serve(self: Arc<Self>, client: TcpStream, source: IpAddr, balancer: Arc<Balancer>) {
        let frontend = balancer.frontend();
        if let FrontendKind::HealthCheck { local_endpoints } = frontend.kind {
            let is_healthy = self.is_healthy.load(Ordering::Relaxed);
            let served = Box::pin(health_check::serve(client, &frontend.service, local_endpoints, is_healthy));
            self.health_checks.admit(source).until_evicted(served).await;
        } else if frontend.honors_firewall || client.local_addr().is_ok_and(|destination| self.relays(destination.ip()))
        {
            self.relay.serve_tcp(client, source, &balancer).await;
        } else {
            reset(client);
        }
    }

    /// In the kernel datapath, other traffic arrives only while the rules are missing. Relaying it would bypass
    /// NetworkPolicy.
    fn relays(&self, ip: IpAddr) -> bool {
        self.datapath == Datapath::Userspace || ip.is_loopback()
    }
}

/// Returns a bound, non-blocking socket. Fails if another socket listens on the address.
pub fn bind(key: FrontendKey) -> io::Result<OwnedFd> {
    let address: SocketAddr = cni::dial_address(key.address);
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = match key.protocol {
        Protocol::Tcp => SocketType::STREAM,
        Protocol::Udp => SocketType::DGRAM,
        Protocol::Sctp => return Err(io::Error::new(ErrorKind::Unsupported, "SCTP requires the kernel datapath")),
    };

    let socket = socket_with(family, kind, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    // For TCP this only ignores connections in TIME_WAIT, but UDP sockets would share the port.
    sockopt::set_socket_reuseaddr(&socket, key.protocol == Protocol::Tcp)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}
