//! `hostPort` forwarding.
//!
//! The runtime listens on the port and relays traffic in user space, as the service proxy does for a NodePort. This
//! needs no privilege beyond binding the port, works for every kind of Pod, and leaves no rules behind. The Pod sees
//! the node as the client.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use cri::v1;
use net_utils::{accept, relay, relay_datagrams};
use nix::ifaddrs::getifaddrs;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio_util::task::AbortOnDropHandle;

use crate::records::uses_host_network;

const BACKLOG: u32 = 1024;

/// The host port listeners of one sandbox. Dropping this closes the ports but not established connections.
#[derive(Debug, Default)]
pub struct HostPorts {
    _listening: Vec<AbortOnDropHandle<()>>,
}

impl HostPorts {
    /// Opens the host ports in `config` for the Pod with the IP `address`.
    ///
    /// # Errors
    /// Fails if a port is invalid or cannot be bound.
    pub fn open(config: &v1::PodSandboxConfig, address: IpAddr) -> Result<Self, String> {
        let mut listening = Vec::new();
        let requested = config.port_mappings.iter().filter(|port| port.host_port > 0 && !uses_host_network(config));
        for port in requested {
            let number = |port: i32| u16::try_from(port).map_err(|_| format!("invalid port {port}"));
            let (host_port, container_port) = (number(port.host_port)?, number(port.container_port)?);
            let pod = cni::dial_address(SocketAddr::new(address, container_port));
            let bind_ips = bind_ips(&port.host_ip).map_err(|error| format!("hostPort {host_port}: {error}"))?;
            for bind_address in bind_ips.into_iter().map(|bind_address| SocketAddr::new(bind_address, host_port)) {
                let opened = match port.protocol() {
                    v1::Protocol::Udp => listen_udp(bind_address, pod),
                    v1::Protocol::Tcp | v1::Protocol::Sctp => listen_tcp(bind_address, pod),
                };
                let opened = opened
                    .map_err(|error| format!("failed to open hostPort {host_port} at {bind_address}: {error}"))?;
                listening.push(opened);
            }
        }

        Ok(Self { _listening: listening })
    }
}

/// Returns the IPs to bind: `host_ip`, or else all current IPv4 addresses of the node. Binding the wildcard address
/// would take the port from Pods whose IPs are in the node's network namespace.
fn bind_ips(host_ip: &str) -> Result<Vec<IpAddr>, String> {
    let requested: IpAddr = if host_ip.is_empty() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        host_ip.parse().map_err(|_| format!("invalid hostIP {host_ip:?}"))?
    };
    if !requested.is_unspecified() {
        return Ok(vec![requested]);
    }

    let links = getifaddrs().map_err(|errno| format!("failed to list the node's addresses: {errno}"))?;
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
    let accepting = accept(listener, move |client, _| drop(tokio::spawn(forward(client, pod))));
    Ok(AbortOnDropHandle::new(tokio::spawn(accepting)))
}

async fn forward(client: TcpStream, pod: SocketAddr) {
    match TcpStream::connect(pod).await {
        Ok(server) => {
            let _ = client.set_nodelay(true).and_then(|()| server.set_nodelay(true));
            // Either side may close or reset the connection.
            let _ = relay(client, server).await;
        }
        // Reset the client's connection, as a closed port would.
        Err(_) => drop(client.set_zero_linger()),
    }
}

fn listen_udp(bind_address: SocketAddr, pod: SocketAddr) -> io::Result<AbortOnDropHandle<()>> {
    let socket = std::net::UdpSocket::bind(bind_address)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    Ok(AbortOnDropHandle::new(tokio::spawn(relay_datagrams(socket, move |_client| Some(pod)))))
}
