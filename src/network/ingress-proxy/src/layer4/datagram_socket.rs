//! A UDP socket that replies from the IP that the client sent to.
//!
//! A socket that is bound to all addresses would otherwise use the source IP of the route to the client. On a host with several IPs,
//! such as the holder of the virtual IP, the client would discard that reply.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::fd::AsRawFd,
    sync::Arc,
};

use net_utils::inherited::{self, Inheritable};
use nix::{
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
    },
};
use tokio::{io::Interest, net::UdpSocket};

/// Holds the packet info of either family.
#[repr(align(8))]
struct ControlBuffer([u8; 64]);

pub struct DatagramSocket(Inheritable<UdpSocket>);

/// The two ends of a flow. IPv4 addresses are IPv4-mapped on an IPv6 socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FlowKey {
    pub client: SocketAddr,
    local_ip: IpAddr,
}

impl DatagramSocket {
    /// Registers the socket with the current runtime, and offers it to the next process as `name`.
    pub fn new(socket: std::net::UdpSocket, name: String) -> io::Result<Self> {
        if socket.local_addr()?.is_ipv4() {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        }
        Ok(Self(Inheritable::new(name, Arc::new(UdpSocket::from_std(socket)?))))
    }

    /// Returns the length of the next datagram. After a handover it leaves datagrams to the next process.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, FlowKey)> {
        if inherited::is_handed_over() {
            return std::future::pending().await;
        }
        self.0.async_io(Interest::READABLE, || self.try_receive(buffer)).await
    }

    /// Fails instead of waiting if the socket's buffer is full.
    pub fn try_reply(&self, flow: &FlowKey, datagram: &[u8]) -> io::Result<()> {
        let send = |source: ControlMessage<'_>| {
            let client = SockaddrStorage::from(flow.client);
            sendmsg(self.0.as_raw_fd(), &[IoSlice::new(datagram)], &[source], MsgFlags::empty(), Some(&client))
        };
        match flow.local_ip {
            IpAddr::V4(ip) => send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr { s_addr: ip.to_bits().to_be() },
                ipi_addr: in_addr { s_addr: 0 },
            }))?,
            IpAddr::V6(ip) => send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
                ipi6_ifindex: 0,
                ipi6_addr: in6_addr { s6_addr: ip.octets() },
            }))?,
        };
        Ok(())
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, FlowKey)> {
        let mut control = ControlBuffer([0; _]);
        let mut buffers = [IoSliceMut::new(buffer)];
        let message =
            recvmsg::<SockaddrStorage>(self.0.as_raw_fd(), &mut buffers, Some(&mut control.0), MsgFlags::empty())?;

        let client = message.address.and_then(|address| match address.as_sockaddr_in() {
            Some(ipv4) => Some(SocketAddr::from(*ipv4)),
            None => address.as_sockaddr_in6().map(|ipv6| SocketAddr::from(*ipv6)),
        });
        let local_ip = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(IpAddr::from(Ipv4Addr::from_bits(u32::from_be(info.ipi_spec_dst.s_addr))))
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
            _ => None,
        });
        let (client, local_ip) =
            client.zip(local_ip).ok_or_else(|| io::Error::other("the datagram has no addresses"))?;
        Ok((message.bytes, FlowKey { client, local_ip }))
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType};
    use test_support::require_root;

    use super::*;

    /// Moves the thread to a new network namespace that has only the loopback interface.
    fn isolate() {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("unshare");
        assert!(std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("ip").success());
    }

    #[tokio::test]
    async fn wildcard_socket_replies_from_the_ip_that_the_client_used() {
        require_root!();
        isolate();

        for (family, wildcard) in [(AddressFamily::INET, "0.0.0.0:53"), (AddressFamily::INET6, "[::]:54")] {
            let wildcard: SocketAddr = wildcard.parse().expect("an address");
            let socket =
                rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::NONBLOCK, None).expect("socket");
            rustix::net::bind(&socket, &wildcard).expect("bind");
            let socket = DatagramSocket::new(socket.into(), wildcard.to_string()).expect("set options");
            let client = UdpSocket::bind("127.0.0.1:0").await.expect("bind");
            let second_ip = SocketAddr::from(([127, 0, 0, 2], wildcard.port()));

            client.send_to(b"query", second_ip).await.expect("send");
            let (_, flow) = socket.receive(&mut [0; 8]).await.expect("receive");
            socket.try_reply(&flow, b"reply").expect("reply");

            assert_eq!(client.recv_from(&mut [0; 8]).await.expect("receive"), (5, second_ip));
        }
    }
}
