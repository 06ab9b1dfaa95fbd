//! The election's messages as ARP (RFC 826) and NDP (RFC 4861) packets.
//!
//! | Message | IPv4 | IPv6 |
//! |---|---|---|
//! | Announcement | Gratuitous ARP request | Unsolicited neighbour advertisement |
//! | Heartbeat, probe | ARP probe | Neighbour solicitation |
//! | Response | Any other ARP packet from the IP | Any other advertisement of the IP |
//!
//! A tag with the sender's rank is in a byte that receivers must ignore: the last of ARP's target MAC, or of NDP's
//! reserved field. An announcement without a tag counts as the leader's, because releases without an election send it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{
    Mac,
    election::{Message, Rank},
};

const NO_TAG: u8 = 0;
const RANK_TAGS: [(Rank, u8); 6] = [
    (Rank::Reserve, 0x10),
    (Rank::Agent, 0x20),
    (Rank::Witness, 0x30),
    (Rank::Server, 0x40),
    (Rank::Follower, 0x50),
    (Rank::Leader, 0x60),
];
/// Distinguishes a heartbeat from a probe.
const HOLDER_FLAG: u8 = 0x80;

/// Ethernet, IPv4, the lengths of their addresses, and the opcode's first byte.
const ARP_HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;

const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const SOLICITED_FLAG: u8 = 0x40;
const OVERRIDE_FLAG: u8 = 0x20;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;

#[derive(Debug, PartialEq, Eq)]
pub struct Packet {
    pub sender: Mac,
    pub message: Message,
    /// Whether the sender takes part in the election. Any device may send the other packets.
    pub is_tagged: bool,
}

/// Returns `None` for a response, which only the kernel sends.
pub fn encode(ip: IpAddr, sender: Mac, message: Message) -> Option<Vec<u8>> {
    let (rank, flag, is_announcement) = match message {
        Message::Announcement(rank) => (rank, 0, true),
        Message::Heartbeat(rank) => (rank, HOLDER_FLAG, false),
        Message::Probe(rank) => (rank, 0, false),
        Message::Response => return None,
    };
    let tag = RANK_TAGS.iter().find(|(known, _)| *known == rank)?.1 | flag;

    Some(match ip {
        IpAddr::V4(ip) => {
            let source = if is_announcement { ip } else { Ipv4Addr::UNSPECIFIED };
            let target_mac = [0, 0, 0, 0, 0, tag];
            [ARP_HEADER.as_slice(), &[ARP_REQUEST], &sender, &source.octets(), &target_mac, &ip.octets()].concat()
        }
        IpAddr::V6(ip) => {
            let (kind, flags, option) = if is_announcement {
                (NEIGHBOUR_ADVERTISEMENT, OVERRIDE_FLAG, TARGET_MAC_OPTION)
            } else {
                (NEIGHBOUR_SOLICITATION, 0, SOURCE_MAC_OPTION)
            };
            // The kernel fills in the checksum. An option's length is in units of 8 bytes.
            [[kind, 0, 0, 0, flags, 0, 0, tag].as_slice(), &ip.octets(), &[option, 1], &sender].concat()
        }
    })
}

/// Returns `None` unless the packet is about a claim to `ip`.
pub fn decode(ip: IpAddr, bytes: &[u8]) -> Option<Packet> {
    match ip {
        IpAddr::V4(ip) => decode_arp(ip, bytes),
        IpAddr::V6(ip) => decode_ndp(ip, bytes),
    }
}

fn decode_arp(ip: Ipv4Addr, bytes: &[u8]) -> Option<Packet> {
    let (&opcode, rest) = bytes.strip_prefix(&ARP_HEADER)?.split_first()?;
    let (&sender, rest) = rest.split_first_chunk::<6>()?;
    let (&source, rest) = rest.split_first_chunk::<4>()?;
    let (&[.., tag], rest) = rest.split_first_chunk::<6>()?;
    let is_request_for_ip = opcode == ARP_REQUEST && *rest.first_chunk::<4>()? == ip.octets();

    match Ipv4Addr::from(source) {
        source if source == ip && is_request_for_ip => Some(announcement(sender, tag)),
        source if source == ip => Some(response(sender)),
        source if source.is_unspecified() && is_request_for_ip => probe(sender, tag),
        _ => None,
    }
}

fn decode_ndp(ip: Ipv6Addr, bytes: &[u8]) -> Option<Packet> {
    let (&[kind, _, _, _, flags, _, _, tag], rest) = bytes.split_first_chunk::<8>()?;
    let &[option, _, sender @ ..] = rest.strip_prefix(&ip.octets())?.first_chunk::<8>()?;

    match (kind, option) {
        (NEIGHBOUR_ADVERTISEMENT, TARGET_MAC_OPTION) if flags & SOLICITED_FLAG == 0 => Some(announcement(sender, tag)),
        (NEIGHBOUR_ADVERTISEMENT, TARGET_MAC_OPTION) => Some(response(sender)),
        (NEIGHBOUR_SOLICITATION, SOURCE_MAC_OPTION) => probe(sender, tag),
        _ => None,
    }
}

fn announcement(sender: Mac, tag: u8) -> Packet {
    match rank(tag) {
        Some(rank) => Packet { sender, message: Message::Announcement(rank), is_tagged: true },
        None if tag == NO_TAG => Packet { sender, message: Message::Announcement(Rank::Leader), is_tagged: false },
        None => response(sender),
    }
}

fn probe(sender: Mac, tag: u8) -> Option<Packet> {
    let rank = rank(tag & !HOLDER_FLAG)?;
    let message = if tag & HOLDER_FLAG == 0 { Message::Probe(rank) } else { Message::Heartbeat(rank) };
    Some(Packet { sender, message, is_tagged: true })
}

fn response(sender: Mac) -> Packet {
    Packet { sender, message: Message::Response, is_tagged: false }
}

fn rank(tag: u8) -> Option<Rank> {
    RANK_TAGS.iter().find(|(_, known)| *known == tag).map(|(rank, _)| *rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];
    const IPS: [IpAddr; 2] =
        [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 9)), IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 9))];

    fn messages() -> impl Iterator<Item = Message> {
        let of_rank = |(rank, _)| [Message::Announcement(rank), Message::Heartbeat(rank), Message::Probe(rank)];
        RANK_TAGS.into_iter().flat_map(of_rank)
    }

    #[test]
    fn messages_round_trip_for_their_own_ip_only() {
        for (ip, other) in IPS.into_iter().zip(["192.0.2.8", "fd00::8"]) {
            for message in messages() {
                let bytes = encode(ip, MAC, message).expect("not a response");
                assert_eq!(decode(ip, &bytes), Some(Packet { sender: MAC, message, is_tagged: true }));
                assert_eq!(decode(other.parse().expect("an IP"), &bytes), None);
            }
        }
    }

    #[test]
    fn untagged_announcement_is_the_leaders() {
        let arp = [0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 192, 0, 2, 9, 0, 0, 0, 0, 0, 0, 192, 0, 2, 9];
        let message = Message::Announcement(Rank::Leader);
        assert_eq!(decode(IPS[0], &arp), Some(Packet { sender: MAC, message, is_tagged: false }));
    }
}
