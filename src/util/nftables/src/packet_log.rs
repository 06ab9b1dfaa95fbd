//! Receives the packets that a rule [logs](crate::Rule::log) to an NFLOG group.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use netlink::{Connection, Monitor, NETLINK_NETFILTER, Notification};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nflog::{ConfigCmd, ConfigMode, ConfigNla, PacketNla, ULogMessage},
};

use crate::{Error, Protocol};

/// Covers an IPv4 header with options, or an IPv6 header, and the ports.
const COPY_BYTES: u32 = 64;
const IPV6_HEADER_BYTES: usize = 40;

/// The only subscription to a group in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct PacketLog(Monitor);

impl PacketLog {
    /// Subscribes to `group`.
    ///
    /// # Errors
    /// Fails without `CAP_NET_ADMIN` or `CONFIG_NETFILTER_NETLINK_LOG`, or if another socket has the group.
    pub fn open(group: u16) -> Result<Self, Error> {
        let action = format!("subscribe to NFLOG group {group}");
        let failed = |source| Error::from_subsystem(&action, "CONFIG_NETFILTER_NETLINK_LOG", source);
        let config = ULogMessage::Config(vec![
            ConfigNla::Cmd(ConfigCmd::Bind),
            ConfigNla::Mode(ConfigMode::new_packet(COPY_BYTES)),
            // By default, the kernel batches packets for up to a second.
            ConfigNla::QThresh(1),
        ]);
        let request = NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, group), config);

        let mut connection = Connection::open(NETLINK_NETFILTER).map_err(failed)?;
        connection.request([(request, 0)]).map_err(|error| failed(error.source))?;
        Ok(Self(connection.into_monitor()))
    }

    /// Waits for packets, and returns the destinations of those that are TCP. Packets are lost if they arrive faster than they are
    /// read. Cancel safe.
    ///
    /// # Errors
    /// Fails if the socket cannot be read.
    pub async fn tcp_destinations(&mut self) -> io::Result<Vec<SocketAddr>> {
        self.receive(tcp_destination).await
    }

    /// Like [`Self::tcp_destinations`], for packets of any protocol.
    ///
    /// # Errors
    /// Fails if the socket cannot be read.
    pub async fn destination_ips(&mut self) -> io::Result<Vec<IpAddr>> {
        self.receive(|packet| parse_ip_header(packet).map(|(_, ip, _)| ip)).await
    }

    async fn receive<T>(&mut self, parse: fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        let Notification::Changes(messages) = self.0.next::<NetfilterMessage>().await? else { return Ok(Vec::new()) };
        let attributes = messages.into_iter().flat_map(|message| match message.inner {
            NetfilterMessageInner::ULog(ULogMessage::Packet(attributes)) => attributes,
            _ => Vec::new(),
        });

        let destinations = attributes.filter_map(|attribute| match attribute {
            PacketNla::Payload(packet) => parse(&packet),
            _ => None,
        });
        Ok(destinations.collect())
    }
}

/// `None` for other protocols, truncated packets, and IPv6 packets with extension headers.
fn tcp_destination(packet: &[u8]) -> Option<SocketAddr> {
    let (protocol, ip, header_bytes) = parse_ip_header(packet)?;
    let port = u16::from_be_bytes(*packet.get(header_bytes + 2..)?.first_chunk()?);
    (protocol == Protocol::Tcp as u8).then_some(SocketAddr::new(ip, port))
}

/// Returns the protocol, the destination and the header's length.
fn parse_ip_header(packet: &[u8]) -> Option<(u8, IpAddr, usize)> {
    let first = *packet.first()?;
    Some(match first >> 4 {
        4 => (*packet.get(9)?, IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?), usize::from(first & 0xf) * 4),
        6 => (*packet.get(6)?, IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?), IPV6_HEADER_BYTES),
        _ => return None,
    })
}
