//! Opens the sockets of listeners, or claims them from the previous process.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    os::fd::OwnedFd,
};

use net_utils::inherited;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use sha2::{Digest, Sha256};

use crate::routing::ListenerKey;

/// The kernel caps this at `net.core.somaxconn`.
const BACKLOG: i32 = 4096;
/// Above the NodePorts and Linux's ephemeral ports, so that nothing else takes one while the agent restarts.
const GATEWAY_PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;
/// The number of `GATEWAY_PORTS` to try before the kernel picks a port.
const PREFERRED_PORTS: usize = 8;

/// Returns a non-blocking socket and its port. `port` is `None` for a Gateway with an address of its own, which gets a free port
/// that normally stays the same across restarts. `shares_port` lets a wildcard socket and those of static addresses have the same port.
pub fn open(key: &ListenerKey, ip: IpAddr, port: Option<u16>, shares_port: bool) -> io::Result<(OwnedFd, u16)> {
    let ip = if ip == Ipv6Addr::UNSPECIFIED && !has_ipv6() { Ipv4Addr::UNSPECIFIED.into() } else { ip };
    let socket = match (claim(key, ip, port), port) {
        (Some(claimed), _) => claimed,
        (None, Some(port)) => open_fixed(key, SocketAddr::new(ip, port), shares_port)?,
        (None, None) => open_free(key, ip)?,
    };
    if shares_port {
        // An inherited socket may lack the option.
        sockopt::set_socket_reuseport(&socket, true)?;
    }

    let port = local_address(&socket)?.port();
    Ok((socket, port))
}

/// Claims the socket that the previous process offered under the listener's name, if the flags still give the same address.
fn claim(key: &ListenerKey, ip: IpAddr, port: Option<u16>) -> Option<OwnedFd> {
    let socket = inherited::take(&key.to_string())?;
    let address = local_address(&socket).ok()?;
    if !key.is_udp() {
        // The accept loop offered the same socket under its address.
        drop(inherited::take(&address.to_string()));
    }
    (address.ip() == ip && port.is_none_or(|port| port == address.port())).then_some(socket)
}

fn open_fixed(key: &ListenerKey, address: SocketAddr, shares_port: bool) -> io::Result<OwnedFd> {
    if !key.is_udp()
        && let Some(listener) = inherited::take_listener(address)
    {
        return Ok(listener.into());
    }
    bind(key, address, shares_port)
}

fn open_free(key: &ListenerKey, ip: IpAddr) -> io::Result<OwnedFd> {
    let digest = Sha256::digest(key.to_string());
    let count = GATEWAY_PORTS.end() - GATEWAY_PORTS.start() + 1;
    for bytes in digest.as_chunks::<2>().0.iter().take(PREFERRED_PORTS) {
        let port = GATEWAY_PORTS.start() + u16::from_be_bytes([bytes[0], bytes[1]]) % count;
        match bind(key, SocketAddr::new(ip, port), false) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    bind(key, SocketAddr::new(ip, 0), false)
}

fn bind(key: &ListenerKey, address: SocketAddr, shares_port: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = new_socket(family, if key.is_udp() { SocketType::DGRAM } else { SocketType::STREAM })?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    if shares_port {
        sockopt::set_socket_reuseport(&socket, true)?;
    }
    if key.ip().is_some() {
        // A standby listens before it has the IP.
        sockopt::set_ip_freebind(&socket, true)?;
    }

    if key.is_udp() {
        net::bind(&socket, &address)?;
    } else {
        sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &address)?;
        net::listen(&socket, BACKLOG)?;
    }
    Ok(socket)
}

fn new_socket(family: AddressFamily, kind: SocketType) -> io::Result<OwnedFd> {
    Ok(net::socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

fn has_ipv6() -> bool {
    new_socket(AddressFamily::INET6, SocketType::STREAM).is_ok()
}

fn local_address(socket: &OwnedFd) -> io::Result<SocketAddr> {
    Ok(net::getsockname(socket)?.try_into()?)
}

#[cfg(test)]
mod tests {
    use ingress_config::{Host, Protocol, VirtualHost};

    use super::*;

    const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn key(gateway: &str, protocol: Protocol) -> ListenerKey {
        ListenerKey::of(&VirtualHost { gateway: Some(gateway.to_owned()), ..VirtualHost::new(80, protocol, Host::Any) })
    }

    #[test]
    fn kernel_picks_a_port_once_the_preferred_ones_are_taken() {
        let key = key("ns/crowded", Protocol::Tcp);

        let sockets: Vec<_> =
            (0..=PREFERRED_PORTS).map(|_| open(&key, IP, None, false).expect("a free port")).collect();

        assert!(GATEWAY_PORTS.contains(&sockets[0].1));
        assert_ne!(sockets[PREFERRED_PORTS].1, 0);
    }

    #[test]
    fn inherited_socket_keeps_its_port() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let key = key("ns/inherited", protocol);
            let (socket, port) = open(&key, IP, Some(0), false).expect("a free port");
            inherited::receive(key.to_string(), socket);

            assert_eq!(open(&key, IP, None, false).expect("claimed").1, port);
        }
    }
}
