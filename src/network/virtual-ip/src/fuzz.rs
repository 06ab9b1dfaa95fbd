//! The fuzz target for ARP and NDP packets.

use std::net::IpAddr;

use fuzzer::Fuzzer;

use crate::{Rank, election::Message, packet};

#[test]
fn neighbour_packets() {
    let ips: [IpAddr; 2] = ["192.0.2.9", "fd00::9"].map(|ip| ip.parse().expect("an IP"));
    let messages = [Message::Announcement(Rank::Leader), Message::Heartbeat(Rank::Agent), Message::Probe(Rank::Server)];
    let seeds = ips.into_iter().flat_map(|ip| messages.map(|message| packet::encode(ip, [2; 6], message))).flatten();

    Fuzzer::new("neighbour_packets", seeds).run(|input| {
        let decoded = ips.into_iter().find_map(|ip| packet::decode(ip, input));
        decoded.map(drop).ok_or_else(|| "not about the IP".to_owned())
    });
}
