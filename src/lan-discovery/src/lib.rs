//! Finds servers on the local IPv4 subnets, for hosts whose known addresses no longer work.
//!
//! A client broadcasts a query to the UDP port with the number of the API's TCP port. Each server responds from its API
//! address with its member ID. Responses are not authenticated and may come from other clusters, so the caller must
//! verify an address with a TLS handshake before it uses it.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    time::Duration,
};

use ipnet::Ipv4Net;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::{net::UdpSocket, time::timeout};

/// Padded to the length of a response, so that a server cannot amplify traffic.
const QUERY: &[u8] = b"coracle-discovery/1?\0\0\0\0\0\0\0\0";
/// Followed by the member ID, big-endian.
const RESPONSE_PREFIX: &[u8] = b"coracle-discovery/1!";
/// One byte more than a message, so that a longer datagram is not truncated to a valid one.
const BUFFER_BYTES: usize = QUERY.len() + 1;
const RESPONSE_WINDOW: Duration = Duration::from_millis(300);
const RESPONSES_MAX: usize = 256;

/// An unverified claim that a server listens at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    /// The server's Raft member ID.
    pub member_id: u64,
    /// The address of its API.
    pub address: SocketAddr,
}

/// Queries `ports` on each of `subnets` and returns the responses. Errors are logged, since callers retry anyway.
pub async fn query(subnets: &[Ipv4Net], ports: &BTreeSet<u16>) -> BTreeSet<Candidate> {
    let mut candidates = BTreeSet::new();
    if let Ok(Err(error)) = timeout(RESPONSE_WINDOW, collect(subnets, ports, &mut candidates)).await {
        tracing::debug!(%error, "failed to query the local subnets for servers");
    }
    candidates
}

async fn collect(subnets: &[Ipv4Net], ports: &BTreeSet<u16>, candidates: &mut BTreeSet<Candidate>) -> io::Result<()> {
    let targets = subnets.iter().filter_map(broadcast_ip).flat_map(|ip| ports.iter().map(move |port| (ip, *port)));
    let targets: BTreeSet<_> = targets.collect();
    if targets.is_empty() {
        return Ok(());
    }

    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.set_broadcast(true)?;
    for target in targets {
        // One link that is down must not hide the others.
        if let Err(error) = socket.send_to(QUERY, target).await {
            tracing::debug!(%error, ?target, "failed to broadcast a query for servers");
        }
    }

    let mut buffer = [0; BUFFER_BYTES];
    while candidates.len() < RESPONSES_MAX {
        let (length, address) = socket.recv_from(&mut buffer).await?;
        let is_expected = ports.contains(&address.port()) && subnets.iter().any(|subnet| contains(subnet, address));
        let member_id = parse_response(&buffer[..length]).filter(|_| is_expected);
        candidates.extend(member_id.map(|member_id| Candidate { member_id, address }));
    }
    Ok(())
}

/// Responds to queries for the server at `subnet.addr()` and `port`. Returns at once if the subnet has no broadcast.
///
/// Queries are received on the subnet's broadcast address, which routers do not forward to.
///
/// # Errors
/// Fails if the port cannot be bound or read.
pub async fn respond(subnet: Ipv4Net, port: u16, member_id: u64) -> io::Result<()> {
    let Some(broadcast) = broadcast_ip(&subnet) else { return Ok(()) };
    let (receiver, sender) = (bind(broadcast, port)?, bind(subnet.addr(), port)?);
    let response = [RESPONSE_PREFIX, &member_id.to_be_bytes()].concat();

    let mut buffer = [0; BUFFER_BYTES];
    loop {
        let (length, client) = receiver.recv_from(&mut buffer).await?;
        if buffer[..length] == *QUERY
            && contains(&subnet, client)
            && let Err(error) = sender.send_to(&response, client).await
        {
            tracing::debug!(%error, %client, "failed to respond to a query for servers");
        }
    }
}

/// Several servers of one host share the broadcast address, which does not exist while the link is down.
fn bind(ip: Ipv4Addr, port: u16) -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ip_freebind(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddrV4::new(ip, port))?;
    UdpSocket::from_std(socket.into())
}

/// Point-to-point subnets have no broadcast address (RFC 3021).
fn broadcast_ip(subnet: &Ipv4Net) -> Option<Ipv4Addr> {
    (subnet.prefix_len() < 31).then(|| subnet.broadcast())
}

fn contains(subnet: &Ipv4Net, address: SocketAddr) -> bool {
    matches!(address, SocketAddr::V4(address) if subnet.contains(address.ip()))
}

fn parse_response(datagram: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(datagram.strip_prefix(RESPONSE_PREFIX)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_no_longer_than_a_query_and_has_exactly_one_id() {
        let response = [RESPONSE_PREFIX, &7u64.to_be_bytes()].concat();

        assert_eq!((response.len(), parse_response(&response)), (QUERY.len(), Some(7)));
        for invalid in [QUERY, RESPONSE_PREFIX, &[&response[..], b"x"].concat()] {
            assert_eq!(parse_response(invalid), None);
        }
    }

    #[tokio::test]
    async fn query_finds_every_server_of_the_subnet() {
        let reserved = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = reserved.local_addr().unwrap().port();
        let subnet = |host| Ipv4Net::new(Ipv4Addr::new(127, 0, 0, host), 8).unwrap();
        let expected = [2, 3].map(|id| Candidate { member_id: id.into(), address: (subnet(id).addr(), port).into() });

        let query_until_found =
            async { while query(&[subnet(1)], &BTreeSet::from([port])).await != BTreeSet::from(expected) {} };
        tokio::select! {
            result = respond(subnet(2), port, 2) => panic!("{result:?}"),
            result = respond(subnet(3), port, 3) => panic!("{result:?}"),
            found = timeout(Duration::from_secs(60), query_until_found) => found.expect("both servers respond"),
        }
    }
}
