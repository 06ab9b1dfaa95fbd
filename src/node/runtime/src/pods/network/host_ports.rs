//! `hostPort` forwarding.
//!
//! The runtime listens on the port and relays traffic in user space. This needs no privilege beyond binding the port
//! and works for every kind of Pod, but the Pod sees the node as the client.
//!
//! In the kernel datapath, DNAT rules take all traffic except that to loopback addresses. The other listeners then only
//! detect and prevent collisions with processes on the host.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use cluster_network::node::LINK_PREFIX;
use cni::host_ports::{HostPortError, PortMapping, Protocol};
use component_base::tasks::supervised;
use cri::v1;
use net_utils::{accept, relay, relay_datagrams};
use nix::{errno::Errno, ifaddrs::getifaddrs};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio_util::task::AbortOnDropHandle;

use crate::pods::{CompactSandbox, Pods, Sandbox};

const BACKLOG: u32 = 1024;

/// The relay tasks of one sandbox. Dropping them closes the ports but not established connections.
pub type HostPortListeners = Vec<AbortOnDropHandle<()>>;

/// A failure to open a sandbox's hostPorts.
#[derive(Debug, thiserror::Error)]
pub(in crate::pods) enum HostPortsError {
    #[error("invalid port {0}")]
    InvalidPort(i32),
    #[error("hostPort {port}: invalid hostIP {ip:?}")]
    InvalidHostIp { port: i32, ip: String },
    #[error("failed to list the node's addresses: {0}")]
    NodeIps(#[source] Errno),
    #[error("failed to open hostPort {} at {address}: {source}", address.port())]
    Listen { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Dnat(#[from] HostPortError),
}

/// A validated entry of `port_mappings`.
struct HostPort {
    protocol: v1::Protocol,
    /// `None` means all of the node's IPs in both families.
    host_ip: Option<IpAddr>,
    host_port: u16,
    container_port: u16,
}

impl Pods {
    /// Opens a sandbox's hostPorts. Their DNAT rules take effect in the background; see [`Self::flush_host_ports`].
    ///
    /// # Errors
    /// Fails if a port is invalid or in use. Nothing is opened then.
    pub(in crate::pods) fn open_host_ports(&self, sandbox: &Sandbox) -> Result<(), HostPortsError> {
        let ports = host_ports(&sandbox.record)?;
        let mut listeners = Vec::new();
        for port in &ports {
            listeners.extend(port.listen(sandbox.record.ip)?);
        }

        if let Some(kernel) = self.datapath.kernel().filter(|_| !ports.is_empty()) {
            let mappings = ports.iter().flat_map(|port| sandbox.record.ips().filter_map(|ip| port.mapping(ip)));
            kernel.host_ports.insert(sandbox.id(), mappings.collect())?;
        }
        *sandbox.host_ports.lock() = listeners;
        Ok(())
    }

    /// Closes a sandbox's hostPorts, if they are open.
    pub(in crate::pods) async fn close_host_ports(&self, sandbox: &Sandbox) {
        sandbox.host_ports.lock().clear();
        if let Some(kernel) = self.datapath.kernel()
            && kernel.host_ports.remove(sandbox.id())
        {
            // A failed commit is logged and retried.
            let _ = kernel.host_ports.flush().await;
        }
    }

    /// Waits until the DNAT rules of a sandbox's hostPorts are in effect.
    ///
    /// # Errors
    /// Fails if the kernel rejects them.
    pub(in crate::pods) async fn flush_host_ports(&self, sandbox: &Sandbox) -> Result<(), HostPortsError> {
        match self.datapath.kernel() {
            Some(kernel) if !host_ports(&sandbox.record)?.is_empty() => Ok(kernel.host_ports.flush().await?),
            _ => Ok(()),
        }
    }
}

/// Returns the hostPorts that need forwarding. On the host network, none does.
fn host_ports(sandbox: &CompactSandbox) -> Result<Vec<HostPort>, HostPortsError> {
    let config = sandbox.config();
    let requested = config.port_mappings.iter().filter(|port| port.host_port > 0);
    requested.filter(|_| !sandbox.uses_host_network()).map(HostPort::parse).collect()
}

impl HostPort {
    fn parse(port: &v1::PortMapping) -> Result<Self, HostPortsError> {
        let number = |port: i32| u16::try_from(port).map_err(|_| HostPortsError::InvalidPort(port));
        let host_ip = (!port.host_ip.is_empty()).then(|| port.host_ip.parse()).transpose();

        Ok(Self {
            protocol: port.protocol(),
            host_ip: host_ip
                .map_err(|_| HostPortsError::InvalidHostIp { port: port.host_port, ip: port.host_ip.clone() })?,
            host_port: number(port.host_port)?,
            container_port: number(port.container_port)?,
        })
    }

    /// The DNAT rule to `pod_ip`, unless the host IP is in the other family.
    fn mapping(&self, pod_ip: IpAddr) -> Option<PortMapping> {
        let wildcard = if pod_ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let host = SocketAddr::new(self.host_ip.unwrap_or(wildcard), self.host_port);
        let protocol = match self.protocol {
            v1::Protocol::Tcp => Protocol::Tcp,
            v1::Protocol::Udp => Protocol::Udp,
            v1::Protocol::Sctp => Protocol::Sctp,
        };

        let pod = SocketAddr::new(pod_ip, self.container_port);
        (host.is_ipv4() == pod.is_ipv4()).then_some(PortMapping { protocol, host, pod })
    }

    fn listen(&self, pod_ip: IpAddr) -> Result<HostPortListeners, HostPortsError> {
        let listen = match self.protocol {
            v1::Protocol::Tcp => listen_tcp,
            v1::Protocol::Udp => listen_udp,
            // Creating an SCTP socket would load the kernel module, which breaks user-space SCTP stacks.
            v1::Protocol::Sctp => return Ok(Vec::new()),
        };
        let ips = match self.host_ip.filter(|ip| !ip.is_unspecified()) {
            Some(ip) => vec![ip],
            None => node_ips()?,
        };

        let port = self.host_port;
        let pod = cni::dial_address(SocketAddr::new(pod_ip, self.container_port));
        let open = |address| listen(address, pod).map_err(|source| HostPortsError::Listen { address, source });
        ips.into_iter().map(|ip| open(SocketAddr::new(ip, port))).collect()
    }
}

/// Returns the node's current IPv4 addresses. Binding the wildcard address instead would take the port from Pods whose
/// IPs are in the node's network namespace, and collide with servers on other loopback addresses.
fn node_ips() -> Result<Vec<IpAddr>, HostPortsError> {
    let links = getifaddrs().map_err(HostPortsError::NodeIps)?;
    let links = links.filter(|link| !link.interface_name.starts_with(LINK_PREFIX));
    let node_ips = links.filter_map(|link| Some(IpAddr::from(link.address?.as_sockaddr_in()?.ip())));
    let mut node_ips: Vec<IpAddr> = node_ips.filter(|address| !cni::is_cluster_address(*address)).collect();
    node_ips.sort_unstable();
    node_ips.dedup();
    Ok(node_ips)
}

fn listen_tcp(bind_address: SocketAddr, pod: SocketAddr) -> io::Result<AbortOnDropHandle<()>> {
    let socket = if bind_address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(bind_address)?;
    let listener = socket.listen(BACKLOG)?;
    let accepting = accept(listener, move |client, _| {
        tokio::spawn(forward(client, pod));
    });
    Ok(AbortOnDropHandle::new(tokio::spawn(supervised("host-port", accepting))))
}

async fn forward(client: TcpStream, pod: SocketAddr) {
    match TcpStream::connect(pod).await {
        Ok(server) => {
            let _ = client.set_nodelay(true).and_then(|()| server.set_nodelay(true));
            // Either side may close or reset the connection.
            let _ = relay(client, server).await;
        }
        // Reset the client's connection, as a closed port would.
        Err(_) => {
            let _ = client.set_zero_linger();
        }
    }
}

fn listen_udp(bind_address: SocketAddr, pod: SocketAddr) -> io::Result<AbortOnDropHandle<()>> {
    let socket = std::net::UdpSocket::bind(bind_address)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    Ok(AbortOnDropHandle::new(tokio::spawn(supervised("host-port", relay_datagrams(socket, move |_client| Some(pod))))))
}
