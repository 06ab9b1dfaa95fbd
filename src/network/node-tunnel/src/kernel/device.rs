//! The TUN device, with its addresses and routes.
//!
//! The device is persistent. While the agent is down its routes stay in place, so Pod traffic is dropped instead of following the
//! default route unencrypted.

use std::{
    convert::Infallible,
    fs::{self, File},
    io::{self, Read, Write},
    net::IpAddr,
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    sync::Arc,
};

use cluster_network::{
    Problem, ProblemKind,
    node::{TUNNEL_LINK, TUNNEL_MTU},
};
use ipnet::IpNet;
use netlink::{
    Connection, Monitor, NETLINK_ROUTE, Notification, RequestError,
    rtnetlink::{self, Route},
};
use netlink_packet_route::{
    RouteNetlinkMessage as Message,
    address::{AddressAttribute, AddressMessage, AddressScope},
    link::{LinkAttribute, LinkFlags, LinkMessage},
    route::RouteAttribute,
};
use nix::{errno::Errno, libc, net::if_::if_nametoindex};
use tokio::io::{Interest, unix::AsyncFd};

use super::{PacketTunnel, connect::BACKOFF};
use crate::capsule::DATAGRAM_BYTES_MAX;

const PROBLEM_KEY: &str = "node-tunnel/device";
const ROUTE_METRIC: u32 = 100;
/// The reader yields after this many packets, which the connections then send in one write each.
const BATCH_PACKETS: usize = 64;
const MONITORED_GROUPS: [u32; 5] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
];

#[derive(Debug, thiserror::Error)]
enum DeviceError {
    #[error("failed to create {TUNNEL_LINK} with /dev/net/tun, which requires CONFIG_TUN and CAP_NET_ADMIN: {0}")]
    Create(#[source] io::Error),
    #[error("failed to configure {TUNNEL_LINK}: {0}")]
    Configure(#[from] io::Error),
    #[error("failed to read from {TUNNEL_LINK}: {0}")]
    Read(#[source] io::Error),
}

impl From<RequestError> for DeviceError {
    fn from(error: RequestError) -> Self {
        Self::Configure(error.source)
    }
}

/// An open TUN device. Each read or write is one IP packet.
pub struct Device {
    file: AsyncFd<File>,
    index: u32,
}

impl Device {
    /// Creates the device, or attaches to the one that an earlier agent left.
    fn open() -> io::Result<Self> {
        let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;

        // SAFETY: `ifreq` is plain data, for which all zeros are valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request.ifr_name.iter_mut().zip(TUNNEL_LINK.bytes()).for_each(|(slot, byte)| *slot = byte as libc::c_char);
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
        // SAFETY: the descriptor is open, and TUNSETIFF takes a pointer to an `ifreq`.
        Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
        // SAFETY: the descriptor is open, and TUNSETPERSIST takes an integer.
        Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, libc::c_ulong::from(true)) })?;

        // SAFETY: the registration owns the file, so its descriptor stays open and unchanged.
        let file = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?;
        Ok(Self { file, index: if_nametoindex(TUNNEL_LINK)? })
    }

    /// Passes a packet to the kernel. A TUN device never blocks a writer, and rejects malformed packets.
    pub fn write(&self, packet: &[u8]) {
        let _ = self.file.get_ref().write(packet);
    }

    /// Calls `route` with each packet. Fails when the device is deleted.
    async fn read_all(&self, route: impl Fn(&[u8])) -> io::Result<Infallible> {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            for _ in 0..BATCH_PACKETS {
                let read = self.file.async_io(Interest::READABLE | Interest::ERROR, |mut file| file.read(&mut buffer));
                let length = read.await?;
                route(&buffer[..length]);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Routes each CIDR into the device, from its gateway IP. That IP is also the device's address, which masquerading uses.
    fn configure(&self, netlink: &mut Connection, routes: &[(IpNet, IpAddr)]) -> Result<(), DeviceError> {
        for (cidr, _) in routes {
            let family = if cidr.addr().is_ipv4() { "ipv4" } else { "ipv6" };
            let set = |name: &str, value| fs::write(format!("/proc/sys/net/{family}/conf/{TUNNEL_LINK}/{name}"), value);
            set("forwarding", "1")?;
            set("ignore_routes_with_linkdown", "0")?;
            if cidr.addr().is_ipv6() {
                set("disable_ipv6", "0")?;
            }
        }

        let is_stale = |address: &AddressMessage| {
            let is_wanted = routes.iter().any(|(_, ip)| address.attributes.contains(&AddressAttribute::Address(*ip)));
            address.header.index == self.index && address.header.scope == AddressScope::Universe && !is_wanted
        };
        let mut requests = vec![(self.link_up(), 0)];
        for message in netlink.dump(Message::GetAddress(AddressMessage::default()))? {
            if let Message::NewAddress(address) = message
                && is_stale(&address)
            {
                requests.push((Message::DelAddress(address), 0));
            }
        }

        for &(cidr, ip) in routes {
            requests.push(rtnetlink::add_address(self.index, ip));
            requests.push(Route::new(cidr, self.index).source(ip).metric(ROUTE_METRIC).replace());
        }
        netlink.request(requests)?;
        Ok(())
    }

    fn link_up(&self) -> Message {
        let mut link = LinkMessage::default();
        link.header.index = self.index;
        link.header.flags = LinkFlags::Up;
        link.header.change_mask = LinkFlags::Up;
        link.attributes.push(LinkAttribute::Mtu(TUNNEL_MTU));
        Message::SetLink(link)
    }

    /// Whether a notification reports that part of the configuration was removed.
    fn is_drift(&self, change: &Message) -> bool {
        match change {
            Message::NewLink(link) => link.header.index == self.index && !link.header.flags.contains(LinkFlags::Up),
            Message::DelAddress(address) => address.header.index == self.index,
            Message::DelRoute(route) => route.attributes.contains(&RouteAttribute::Oif(self.index)),
            _ => false,
        }
    }
}

/// Deletes the device that an earlier agent left, after the cluster has changed to another backend.
pub fn delete_unused_device() {
    let Ok(index) = if_nametoindex(TUNNEL_LINK) else { return };
    if let Err(error) = rtnetlink::execute([rtnetlink::delete_link(index)]) {
        tracing::warn!(%error, "failed to delete {TUNNEL_LINK}");
    }
}

impl PacketTunnel {
    /// Serves the device, and sets it up again after any failure.
    pub(super) async fn run_device(self: Arc<Self>) {
        let mut backoff = BACKOFF;
        loop {
            let Err(error) = self.serve_device().await;
            *self.device.write() = None;

            let message = format!("Pods cannot reach other nodes: {error}");
            let problem = Problem { kind: ProblemKind::NetworkDegraded, reason: "TunnelFailed", message, object: None };
            self.context.problems.set(PROBLEM_KEY, problem);
            backoff.wait().await;
        }
    }

    async fn serve_device(self: &Arc<Self>) -> Result<Infallible, DeviceError> {
        let device = Arc::new(Device::open().map_err(DeviceError::Create)?);
        *self.device.write() = Some(device.clone());

        tokio::select! {
            result = device.read_all(|packet| self.route(packet)) => result.map_err(DeviceError::Read),
            result = self.reconcile_device(&device) => result,
        }
    }

    /// Configures the device whenever the node's blocks change or another program undoes the configuration.
    async fn reconcile_device(&self, device: &Device) -> Result<Infallible, DeviceError> {
        let mut netlink = Connection::open(NETLINK_ROUTE)?;
        let mut monitor = Monitor::open(NETLINK_ROUTE, &MONITORED_GROUPS)?.ignoring(netlink.port_id());
        let mut nodes = self.context.nodes.clone();
        let mut applied = Vec::new();

        loop {
            let node = nodes.borrow_and_update().get(&self.context.node_name).cloned();
            let gateway_ips = node.iter().flat_map(|node| &node.gateway_ips);
            let routes: Vec<_> = gateway_ips
                .filter_map(|ip| Some((self.network.pods.iter().find(|cidr| cidr.contains(ip))?, *ip)))
                .collect();
            if !routes.is_empty() && routes != applied {
                device.configure(&mut netlink, &routes)?;
                self.context.problems.clear(PROBLEM_KEY);
                applied = routes;
            }

            tokio::select! {
                Ok(()) = nodes.changed() => {}
                notification = monitor.next() => match notification? {
                    Notification::Changes(changes) if !changes.iter().any(|change| device.is_drift(change)) => {}
                    Notification::Changes(_) | Notification::Lost => applied.clear(),
                },
            }
        }
    }
}
