//! Opens the sockets that the runtime uses on a guest's behalf, for HTTP, databases and DNS.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use super::AddressPolicy;

/// Connects under an address policy.
#[derive(Debug, Clone)]
pub(super) struct Dialer {
    pub policy: AddressPolicy,
}

impl Dialer {
    /// Connects as any process in the network namespace would.
    pub const UNCONFINED: Self = Self { policy: AddressPolicy::Unconfined };

    pub async fn connect_tcp(&self, requested: SocketAddr) -> io::Result<TcpStream> {
        let destination = self.policy.destination(requested)?;

        let socket = tcp_socket(destination.ip())?;
        if let Some(source) = self.policy.source_address(destination) {
            // Lets connections to different destinations share a source port.
            setsockopt(&socket, IpBindAddressNoPort, &true)?;
            socket.bind(source)?;
        }
        socket.set_nodelay(true)?;
        // Beyond the site, the probes of idle connections would add traffic to a link that may be metered.
        if matches!(destination.ip(), IpAddr::V4(ip) if ip.is_private())
            || matches!(destination.ip(), IpAddr::V6(ip) if ip.is_unique_local())
        {
            net_utils::keepalive::enable(&socket)?;
        }
        socket.connect(destination).await
    }

    pub async fn connect_udp(&self, requested: SocketAddr) -> io::Result<UdpSocket> {
        let destination = self.policy.destination(requested)?;
        let wildcard =
            if destination.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let source = self.policy.source_address(destination).unwrap_or(SocketAddr::new(wildcard, 0));

        let socket = std::net::UdpSocket::bind(source)?;
        socket.set_nonblocking(true)?;
        socket.connect(destination)?;
        UdpSocket::from_std(socket)
    }
}

/// Creates an unbound socket in the family of `ip`.
pub(super) fn tcp_socket(ip: IpAddr) -> io::Result<TcpSocket> {
    if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}
