//! Lists and deletes conntrack entries.
//!
//! NAT rules see only the first packet of a flow, and a UDP flow lasts for as long as its client keeps sending. After a rule
//! changes, the flows that it no longer describes must therefore be deleted.
//!
//! The functions act on the calling thread's network namespace, and block while the kernel scans its table, which takes
//! milliseconds.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

use netlink::{Connection, NETLINK_NETFILTER, RequestError};
use netlink_packet_core::{DefaultNla, Emitable, NLA_F_NESTED, NetlinkDeserializable, NetlinkHeader, Nla};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    conntrack::{
        self as wire, ConntrackAttribute, ConntrackMessage, ConntrackMessageType, IPTuple, ProtoInfo, ProtoInfoTCP,
        ProtoTuple,
    },
};
use nix::errno::Errno;

use crate::{
    Error, Family, Protocol,
    response::{Extract, Message},
};

const KERNEL_OPTION: &str = "CONFIG_NF_CT_NETLINK";

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_FLAG_CTA_IP_SRC: u32 = 1 << 0;
const CTA_FILTER_FLAG_CTA_PROTO_NUM: u32 = 1 << 3;
/// `SYN_SENT` to `CLOSE_WAIT`, in which at least one peer may still send.
const OPEN_TCP_STATES: RangeInclusive<u8> = 1..=5;

/// A conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The client's packets before NAT. The destination is a Service address or a host port.
    pub original: Tuple,
    /// The server's packets before NAT. The source is the target of DNAT.
    pub reply: Tuple,
    /// Whether the server has sent a packet.
    pub has_reply: bool,
}

/// The addresses of one direction of a flow. Ports are 0 in protocols that have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Tuple {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

/// Lists the TCP connections of both IP families that are opening, established or half-closed.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN` or `CONFIG_NF_CT_NETLINK`.
pub fn open_tcp_flows() -> Result<Vec<Flow>, Error> {
    let failed = |source| Error::from_subsystem("list conntrack entries", KERNEL_OPTION, source);
    let list = ConntrackMessage::Other { message_type: ConntrackMessageType::Get.into(), attributes: Vec::new() };
    let request = NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0), list);

    let mut connection = Connection::open(NETLINK_NETFILTER).map_err(failed)?;
    let entries =
        connection.dump(Message::<OpenTcpFlow>::Request(request.into())).map_err(|error| failed(error.source))?;
    Ok(entries.into_iter().filter_map(Message::into_response).map(|open| open.0).collect())
}

#[derive(Clone)]
struct OpenTcpFlow(Flow);

impl Extract for OpenTcpFlow {
    fn extract(header: &NetlinkHeader, payload: &[u8]) -> Option<Self> {
        let entry = NetfilterMessage::deserialize(header, payload).ok()?;
        let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = entry.inner else { return None };

        let is_open =
            |field: &ProtoInfoTCP| matches!(field, ProtoInfoTCP::State(state) if OPEN_TCP_STATES.contains(state));
        let is_open_tcp = |info: &ProtoInfo| matches!(info, ProtoInfo::TCP(fields) if fields.iter().any(is_open));
        attributes
            .iter()
            .find(|one| matches!(one, ConntrackAttribute::CtaProtoInfo(infos) if infos.iter().any(is_open_tcp)))?;
        parse_flow(&attributes).map(|(_, flow)| Self(flow))
    }
}

/// Deletes the flows of `protocol`, in both IP families, for which `is_stale` returns true. Returns their number.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN` or `CONFIG_NF_CT_NETLINK`.
pub fn delete_flows(protocol: Protocol, mut is_stale: impl FnMut(&Flow) -> bool) -> Result<usize, Error> {
    let part = wire::Tuple::Proto(vec![ProtoTuple::Protocol((protocol as u8).into())]);
    let filter = filter(CTA_TUPLE_ORIG, CTA_FILTER_FLAG_CTA_PROTO_NUM, part);

    let mut deleted = 0;
    for family in [Family::Ipv4, Family::Ipv6] {
        deleted += delete(family, filter.clone(), |number, flow| number == protocol as u8 && is_stale(flow))?;
    }
    Ok(deleted)
}

/// Deletes the flows of all protocols in which `ip` is the client or the server, as is needed before a Pod IP is reused. Returns
/// their number.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN` or `CONFIG_NF_CT_NETLINK`.
pub fn delete_flows_of_ip(ip: IpAddr) -> Result<usize, Error> {
    let has_ip = |_, flow: &Flow| flow.original.source.ip() == ip || flow.reply.source.ip() == ip;
    if ip.is_ipv6() {
        // Some kernels invert filters on IPv6 addresses.
        return delete(Family::Ipv6, Vec::new(), has_ip);
    }

    let source = wire::Tuple::Ip(vec![IPTuple::SourceAddress(ip)]);
    let delete_from =
        |direction| delete(Family::Ipv4, filter(direction, CTA_FILTER_FLAG_CTA_IP_SRC, source.clone()), has_ip);
    Ok(delete_from(CTA_TUPLE_ORIG)? + delete_from(CTA_TUPLE_REPLY)?)
}

/// Like [`delete_flows_of_ip`], but scans the table only once per IP family however many `ips` there are.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN` or `CONFIG_NF_CT_NETLINK`.
pub fn delete_flows_of_ips(ips: &BTreeSet<IpAddr>) -> Result<usize, Error> {
    let has_ip = |_, flow: &Flow| ips.contains(&flow.original.source.ip()) || ips.contains(&flow.reply.source.ip());
    let families: BTreeSet<Family> = ips.iter().copied().map(Family::of).collect();
    families.into_iter().map(|family| delete(family, Vec::new(), has_ip)).sum()
}

/// `filter` only shortens the dump, and kernels before 5.8 ignore it. `matches` also receives the protocol number.
fn delete(family: Family, filter: Vec<DefaultNla>, mut matches: impl FnMut(u8, &Flow) -> bool) -> Result<usize, Error> {
    let failed = |error: RequestError| Error::from_subsystem("delete conntrack entries", KERNEL_OPTION, error.source);
    let mut connection = Connection::open(NETLINK_NETFILTER).map_err(|error| failed(error.into()))?;
    let list = ConntrackMessage::Other { message_type: ConntrackMessageType::Get.into(), attributes: filter };

    let mut deleted = 0;
    for entry in connection.dump(message(family, list)).map_err(failed)? {
        let NetfilterMessageInner::Conntrack(ConntrackMessage::New(mut attributes)) = entry.inner else { continue };
        if !parse_flow(&attributes).is_some_and(|(protocol, flow)| matches(protocol, &flow)) {
            continue;
        }

        // The ID protects a newer flow that has the same tuple.
        attributes.retain(|attribute| matches!(attribute.kind(), CTA_TUPLE_ORIG | CTA_ZONE | CTA_ID));
        match connection.request([(message(family, ConntrackMessage::Delete(attributes)), 0)]) {
            Ok(_) => deleted += 1,
            // The flow has expired since the dump.
            Err(error) if error.is(Errno::ENOENT) => {}
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(deleted)
}

fn message(family: Family, message: ConntrackMessage) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::from(family as u8), 0, 0), message)
}

/// The attributes that restrict a dump to flows whose tuple in `direction` has `part`. `flag` names the field to compare.
fn filter(direction: u16, flag: u32, part: wire::Tuple) -> Vec<DefaultNla> {
    // `CTA_FILTER_ORIG_FLAGS` and `CTA_FILTER_REPLY_FLAGS` have the same numbers as the tuples.
    let flags = DefaultNla::new(direction, flag.to_ne_bytes().to_vec());
    vec![nested(direction, &part), nested(CTA_FILTER, &flags)]
}

pub(crate) fn nested(kind: u16, inner: &impl Emitable) -> DefaultNla {
    let mut bytes = vec![0; inner.buffer_len()];
    inner.emit(&mut bytes);
    DefaultNla::new(kind | NLA_F_NESTED, bytes)
}

fn parse_flow(attributes: &[ConntrackAttribute]) -> Option<(u8, Flow)> {
    let mut original = None;
    let mut reply = None;
    let mut has_reply = false;
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(parts) => original = parse_tuple(parts),
            ConntrackAttribute::CtaTupleReply(parts) => reply = parse_tuple(parts),
            ConntrackAttribute::CtaStatus(status) => has_reply = status.contains(wire::Status::SeenReply),
            _ => {}
        }
    }

    let ((protocol, original), (_, reply)) = original.zip(reply)?;
    Some((protocol, Flow { original, reply, has_reply }))
}

fn parse_tuple(parts: &[wire::Tuple]) -> Option<(u8, Tuple)> {
    let mut protocol = None;
    let mut source = (None, 0);
    let mut destination = (None, 0);
    for part in parts {
        match part {
            wire::Tuple::Ip(fields) => fields.iter().for_each(|field| match field {
                IPTuple::SourceAddress(ip) => source.0 = Some(*ip),
                IPTuple::DestinationAddress(ip) => destination.0 = Some(*ip),
                _ => {}
            }),
            wire::Tuple::Proto(fields) => fields.iter().for_each(|field| match field {
                ProtoTuple::Protocol(number) => protocol = Some(u8::from(*number)),
                ProtoTuple::SourcePort(port) => source.1 = *port,
                ProtoTuple::DestinationPort(port) => destination.1 = *port,
                _ => {}
            }),
            _ => {}
        }
    }

    let address = |(ip, port): (Option<IpAddr>, u16)| Some(SocketAddr::new(ip?, port));
    Some((protocol?, Tuple { source: address(source)?, destination: address(destination)? }))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use test_support::require_root;

    use super::*;
    use crate::{
        Chain, Field, Hook, Rule, Table, priority,
        tests::{enter_new_namespace, run},
    };

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("a socket address")
    }

    /// Enables conntrack in a new namespace, and translates port 53 to `targets`, one per IP family.
    async fn translate_port_53(targets: [SocketAddr; 2]) {
        enter_new_namespace();
        run("ip", "route add local fd00::/64 dev lo");

        let rules = targets.map(|target| Rule::new().in_port_range(Field::Dport, 53..=53).dnat(target));
        let mut table = Table::new("test");
        table.set_chain("output", Chain::nat(Hook::Output, priority::DSTNAT, rules));
        table.commit().await.expect("commit");
    }

    fn send(from: &str, to: &str) {
        UdpSocket::bind(from).and_then(|socket| socket.send_to(b"query", to)).expect("send a datagram");
    }

    /// The original destinations.
    fn remaining(protocol: Protocol) -> Vec<String> {
        let mut destinations = Vec::new();
        let record = |flow: &Flow| {
            destinations.push(flow.original.destination.to_string());
            false
        };
        assert_eq!(delete_flows(protocol, record).expect("list flows"), 0);
        destinations.sort();
        destinations
    }

    #[tokio::test]
    async fn only_matching_flows_of_the_protocol_are_deleted() {
        require_root!();
        let targets = [address("127.0.0.7:5353"), address("[::1]:5353")];
        translate_port_53(targets).await;
        let _listener = TcpListener::bind(targets[0]).expect("listen");
        let _connection = TcpStream::connect("127.0.0.9:53").expect("connect");
        send("127.0.0.1:0", "127.0.0.9:53");
        send("127.0.0.1:0", "127.0.0.9:54");
        send("[::1]:0", "[fd00::9]:53");

        let deleted = delete_flows(Protocol::Udp, |flow| targets.contains(&flow.reply.source));

        assert_eq!(deleted.expect("delete flows"), 2);
        assert_eq!(remaining(Protocol::Udp), ["127.0.0.9:54"]);
        assert_eq!(remaining(Protocol::Tcp), ["127.0.0.9:53"]);
    }

    #[tokio::test]
    async fn flows_of_an_ip_are_deleted_in_both_directions() {
        require_root!();
        translate_port_53([address("127.0.0.7:5353"), address("[fd00::7]:5353")]).await;
        send("127.0.0.1:0", "127.0.0.9:53");
        send("127.0.0.7:0", "127.0.0.9:54");
        send("127.0.0.1:0", "127.0.0.9:55");
        send("[::1]:0", "[fd00::9]:53");
        send("[::1]:0", "[fd00::9]:55");

        for (ip, expected) in [("127.0.0.7", 2), ("fd00::7", 1)] {
            assert_eq!(delete_flows_of_ip(ip.parse().expect("an IP")).expect("delete flows"), expected, "{ip}");
        }
        assert_eq!(remaining(Protocol::Udp), ["127.0.0.9:55", "[fd00::9]:55"]);
    }
}
