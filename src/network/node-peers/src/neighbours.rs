//! Reports the IPs whose ARP or NDP entries have failed or were deleted, as after a loss of carrier.
//!
//! The kernel queues packets to such an IP, and rejects them all when its next resolution fails. A connection in that queue gets
//! `EHOSTUNREACH` instead of another endpoint, so the peer must be probed before traffic to it starts.

use std::{io, net::IpAddr};

use netlink::{Monitor, NETLINK_ROUTE, Notification};
use netlink_packet_route::{
    RouteNetlinkMessage,
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourState},
};
use nix::libc::RTNLGRP_NEIGH;

pub struct Neighbours(Monitor);

impl Neighbours {
    pub fn open() -> io::Result<Self> {
        Monitor::open(NETLINK_ROUTE, &[RTNLGRP_NEIGH]).map(Self)
    }

    /// Waits for the next changes. The result may be empty.
    pub async fn lost_ips(&mut self) -> io::Result<Vec<IpAddr>> {
        Ok(match self.0.next().await? {
            Notification::Changes(messages) => messages.into_iter().filter_map(lost_ip).collect(),
            // Unanswered traffic still reveals a failed peer.
            Notification::Lost => Vec::new(),
        })
    }
}

fn lost_ip(message: RouteNetlinkMessage) -> Option<IpAddr> {
    let entry = match message {
        RouteNetlinkMessage::NewNeighbour(entry) if entry.header.state == NeighbourState::Failed => entry,
        RouteNetlinkMessage::DelNeighbour(entry) => entry,
        _ => return None,
    };
    entry.attributes.into_iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(ip.into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(ip.into()),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::{net::UdpSocket, process::Command};

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn ip(arguments: &str) {
        assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success(), "{arguments}");
    }

    async fn next_lost(neighbours: &mut Neighbours) -> String {
        loop {
            if let Some(ip) = neighbours.lost_ips().await.unwrap().into_iter().find(|ip| !ip.is_multicast()) {
                return ip.to_string();
            }
        }
    }

    #[tokio::test]
    async fn failed_and_deleted_entries_are_reported() {
        test_support::require_root!();
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        ip("link add near up type veth peer name far");
        ip("link set far up");
        ip("address add 192.0.2.1/24 dev near");
        let mut neighbours = Neighbours::open().unwrap();

        ip("neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev near");
        UdpSocket::bind("192.0.2.1:0").unwrap().send_to(b"", "192.0.2.3:9").unwrap();
        assert_eq!(next_lost(&mut neighbours).await, "192.0.2.3");

        ip("link set near down");
        while next_lost(&mut neighbours).await != "192.0.2.2" {}
    }
}
