//! Runs the node's DNS server, and supplies the host's DNS settings for Pods.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use cluster_network::{Datapath, Problem, ProblemKind, Problems, node::LINK_LOCAL_IPV4};
use component_base::Tasks;
use dns::ResolvConf;
use kubelet::{HostDns, HostDnsSource};
use net_utils::inherited::{self, Inheritable};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpListener, UdpSocket};

use super::Context;
use crate::{AgentError, Config};

const PORT: u16 = 53;
/// The kernel has no notification for a port that becomes free.
const REBIND_INTERVAL: Duration = Duration::from_secs(5);
const SYSTEMD_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
/// The servers behind systemd-resolved's stub listener.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// The addresses of the DNS server.
#[derive(Debug, Clone, Copy)]
pub struct Addresses {
    /// The cluster IP and port to which Pods send queries.
    pub service: SocketAddr,
    pub udp: SocketAddr,
    pub tcp: SocketAddr,
}

/// Starts the DNS server.
///
/// In the kernel datapath it listens on ephemeral ports, to which the Service proxy translates port 53, so a DNS server on the host
/// cannot conflict with it. In the userspace datapath it listens on the cluster IP itself.
pub fn start(context: &Context, config: &Config, tasks: &Tasks) -> Result<Addresses, AgentError> {
    let nodes = context.peers.nodes();
    let node_ips = move |name: &str| nodes.borrow().get(name).map(|node| node.node_ips.clone()).unwrap_or_default();
    let dns = dns::Config {
        watches: context.watches.clone(),
        domain: config.cluster_domain.clone(),
        cluster_ip: config.dns_address,
        node_ips: Box::new(node_ips),
        resolv_conf: config.resolv_conf.clone(),
        entropy: config.entropy.clone(),
    };
    let server = dns::start(dns, tasks)?;
    let service = SocketAddr::new(config.dns_address, PORT);

    if context.network.datapath() == Datapath::Kernel {
        let address = SocketAddr::new(LINK_LOCAL_IPV4.into(), 0);
        let serve = || {
            let socket = bind_udp(address)?;
            let listener = bind_tcp(address)?;
            let addresses = Addresses { service, udp: socket.local_addr()?, tcp: listener.local_addr()? };
            tasks.spawn("dns-udp", serve_udp(server.clone(), address, socket));
            tasks.spawn("dns-tcp", server.serve_tcp(listener));
            Ok(addresses)
        };
        return serve().map_err(AgentError::DnsListen);
    }

    let address = cni::dial_address(service);
    let socket = bind_eventually("UDP", address, bind_udp, context.problems.clone());
    let listener = bind_eventually("TCP", address, bind_tcp, context.problems.clone());
    let udp_server = server.clone();
    tasks.spawn("dns-udp", async move { serve_udp(udp_server, address, socket.await).await });
    tasks.spawn("dns-tcp", async move { server.serve_tcp(listener.await).await });
    Ok(Addresses { service, udp: address, tcp: address })
}

/// Makes the first attempt before it returns, so that queries are queued instead of refused once the agent is ready.
fn bind_eventually<S>(
    protocol: &'static str,
    address: SocketAddr,
    bind: fn(SocketAddr) -> io::Result<S>,
    problems: Problems,
) -> impl Future<Output = S> {
    let first_attempt = bind(address);
    async move {
        match first_attempt {
            Ok(socket) => socket,
            Err(_) => retry_bind(protocol, address, bind, problems).await,
        }
    }
}

/// Reports a problem for as long as `bind` fails.
async fn retry_bind<S>(
    protocol: &'static str,
    address: SocketAddr,
    bind: fn(SocketAddr) -> io::Result<S>,
    problems: Problems,
) -> S {
    let key = format!("dns/{protocol}");
    loop {
        let error = match bind(address) {
            Ok(socket) => {
                problems.clear(&key);
                return socket;
            }
            Err(error) => error,
        };

        let (kind, reason, hint) = match error.kind() {
            io::ErrorKind::AddrInUse => {
                (ProblemKind::HostPortConflict, "PortInUse", "; bind the host's DNS server to specific addresses")
            }
            _ => (ProblemKind::NetworkDegraded, "DNSUnavailable", ""),
        };
        let message = format!("failed to listen on {protocol} {address} for cluster DNS: {error}{hint}");
        problems.set(&key, Problem { kind, reason, message, object: None });
        tokio::time::sleep(REBIND_INTERVAL).await;
    }
}

/// Offers the socket that was bound to `address` to the next agent, so that queries are queued during a reload.
async fn serve_udp(server: dns::Server, address: SocketAddr, socket: UdpSocket) {
    let _offer = socket.as_fd().try_clone_to_owned().map(|copy| Inheritable::new(udp_name(address), Arc::new(copy)));
    server.serve_udp(socket).await;
}

fn udp_name(address: SocketAddr) -> String {
    format!("dns/{address}")
}

fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    if let Some(socket) = inherited::take(&udp_name(address)) {
        return UdpSocket::from_std(socket.into());
    }

    let socket = match bind(address, SocketType::DGRAM, false) {
        // dnsmasq binds the wildcard address with SO_REUSEADDR, and a more specific socket then takes precedence. Other users could do
        // the same to this socket, unless its port is privileged.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && address.port() == PORT => {
            bind(address, SocketType::DGRAM, true)
        }
        result => result,
    };
    UdpSocket::from_std(socket?.into())
}

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind(address, SocketType::STREAM, true)?;
    rustix::net::listen(&socket, nix::libc::SOMAXCONN)?;
    TcpListener::from_std(socket.into())
}

fn bind(address: SocketAddr, kind: SocketType, reuse_address: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    // The link-local address is not assigned yet if the node network has failed to start.
    sockopt::set_ip_freebind(&socket, address.ip() == LINK_LOCAL_IPV4)?;
    sockopt::set_socket_reuseaddr(&socket, reuse_address)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// Reads the host's settings for each new Pod.
pub fn host_dns(resolv_conf: PathBuf) -> HostDnsSource {
    Arc::new(move || read_host_dns(&resolv_conf, Path::new(SYSTEMD_RESOLV_CONF)))
}

/// Replaces systemd-resolved's stub with the servers behind it, as kubeadm does.
fn read_host_dns(resolv_conf: &Path, systemd_resolv_conf: &Path) -> HostDns {
    let mut config = ResolvConf::read(resolv_conf);
    if config.nameservers.iter().any(|server| server.ip() == SYSTEMD_STUB) {
        config =
            Some(ResolvConf::read(systemd_resolv_conf)).filter(|real| !real.nameservers.is_empty()).unwrap_or(config);
    }
    HostDns {
        servers: config.nameservers.iter().map(SocketAddr::ip).collect(),
        searches: config.searches,
        options: config.options,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        sync::atomic::{AtomicBool, Ordering},
    };

    use super::*;

    #[test]
    fn only_the_systemd_stub_is_replaced() {
        let dir = tempfile::tempdir().expect("create directory");
        let etc = dir.path().join("etc");
        let systemd = dir.path().join("systemd");
        let server = |host_config: &str| {
            fs::write(&etc, host_config).expect("write file");
            read_host_dns(&etc, &systemd).servers[0].to_string()
        };
        assert_eq!(server("nameserver 127.0.0.53"), "127.0.0.53");

        fs::write(&systemd, "nameserver 192.0.2.1").expect("write file");
        assert_eq!(server("nameserver 127.0.0.53"), "192.0.2.1");
        assert_eq!(server("nameserver 127.0.0.1"), "127.0.0.1");
    }

    #[tokio::test]
    async fn socket_is_bound_before_its_task_runs() {
        static IS_BOUND: AtomicBool = AtomicBool::new(false);
        let bind = |address| {
            IS_BOUND.store(true, Ordering::Relaxed);
            bind_udp(address)
        };

        let _unpolled = bind_eventually("UDP", (Ipv4Addr::LOCALHOST, 0).into(), bind, Problems::default());
        assert!(IS_BOUND.load(Ordering::Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn port_conflict_is_reported_until_the_port_is_free() {
        let holder = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
        let problems = Problems::default();
        let mut current = problems.subscribe();
        let listener =
            tokio::spawn(bind_eventually("TCP", holder.local_addr().expect("an address"), bind_tcp, problems));

        current.changed().await.expect("a problem");
        assert_eq!(current.borrow()["dns/TCP"].kind, ProblemKind::HostPortConflict);

        drop(holder);
        listener.await.expect("bind");
        assert!(current.borrow().is_empty());
    }
}
