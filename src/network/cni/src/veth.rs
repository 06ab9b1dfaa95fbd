//! The veth pairs between the node and Pod namespaces.
//!
//! Both ends have the same MAC address and the `NOARP` flag, so neither ARP nor IPv6 neighbour discovery is needed, and a gateway
//! need not own its IP. Routes to many addresses still have a gateway, because the kernel otherwise keeps a neighbour entry for
//! each destination.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
    os::fd::{AsFd, AsRawFd},
};

use cluster_network::node::{LINK_LOCAL_IPV4, LINK_LOCAL_IPV6};
use ipnet::IpNet;
use netlink::rtnetlink::{self, Route};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage},
};
use nftables::Family;

use crate::{Namespace, NetworkError, error::failed};

pub const POD_END_NAME: &str = "eth0";
pub const POD_END_INDEX: u32 = 2;

/// Creates the network namespace of a Pod, owned by a new user namespace if `host_ids` is given.
pub fn create_pod_namespace(host_ids: Option<&Range<u32>>) -> Result<Namespace, NetworkError> {
    let namespace = host_ids.map_or_else(Namespace::new, Namespace::with_user_namespace);
    let namespace = namespace.map_err(failed("create a network namespace"))?;

    inside(&namespace, || {
        // As in containerd, low ports and ping need no capability.
        set_sysctl("ipv4/ip_unprivileged_port_start", "0")?;
        set_sysctl("ipv4/ping_group_range", "0 2147483647")
    })?;
    Ok(namespace)
}

/// Creates a pair whose host end is `name`, replacing any link of that name, and returns the host end's index. Both ends are up and
/// have IPv6 disabled. The MAC address is derived from `ip`.
pub fn create(name: &str, ip: Ipv4Addr, namespace: &Namespace) -> Result<u32, NetworkError> {
    // The kernel destroys an unused namespace asynchronously, so its link may still exist.
    delete(name)?;

    // 0x02 marks a locally administered address.
    let mac: Vec<u8> = [2, 0].into_iter().chain(ip.octets()).collect();
    let end = |name: &str, attribute: LinkAttribute| {
        let mut end = LinkMessage::default();
        end.header.flags = LinkFlags::Noarp;
        end.header.change_mask = LinkFlags::Noarp;
        end.attributes = vec![LinkAttribute::IfName(name.to_owned()), LinkAttribute::Address(mac.clone()), attribute];
        end
    };
    let mut pod_end = end(POD_END_NAME, LinkAttribute::NetNsFd(namespace.as_fd().as_raw_fd()));
    pod_end.header.index = POD_END_INDEX;
    let info = vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(pod_end)))];
    let request = RouteNetlinkMessage::NewLink(end(name, LinkAttribute::LinkInfo(info)));
    rtnetlink::execute([(request, NLM_F_CREATE | NLM_F_EXCL)]).map_err(|error| match error.raw_os_error() {
        Some(nix::libc::EOPNOTSUPP) => {
            failed(format!("create link {name}, which needs a kernel with CONFIG_VETH"))(error)
        }
        _ => failed(format!("create link {name}"))(error),
    })?;

    disable_ipv6(name);
    let host_end = bring_up(name)?;
    inside(namespace, || {
        disable_ipv6(POD_END_NAME);
        bring_up(POD_END_NAME)
    })?;
    sync_carrier(name)?;
    Ok(host_end)
}

/// Sets a link up and returns its index.
pub fn bring_up(name: &str) -> Result<u32, NetworkError> {
    let link = find(name)?.ok_or(io::ErrorKind::NotFound).map_err(failed(format!("find link {name}")))?;
    rtnetlink::execute([rtnetlink::set_up(link)]).map_err(failed(format!("bring up link {name}")))?;
    sync_carrier(name)?;
    Ok(link)
}

/// A link transmits only some time after its peer has come up. Since Linux 6.8, getting the link processes that event at once. On
/// older kernels the first packet may be lost.
fn sync_carrier(name: &str) -> Result<(), NetworkError> {
    find(name).map(drop)
}

/// Returns the index of a link, if it exists.
pub fn find(name: &str) -> Result<Option<u32>, NetworkError> {
    let link = rtnetlink::get_link(name).map_err(failed(format!("find link {name}")))?;
    Ok(link.map(|link| link.header.index))
}

/// Deletes a pair and its routes, if it exists.
pub fn delete(name: &str) -> Result<(), NetworkError> {
    let Some(link) = find(name)? else { return Ok(()) };
    rtnetlink::delete(rtnetlink::delete_link(link)).map_err(failed(format!("delete link {name}")))
}

pub fn set_mtu(host_end: u32, namespace: &Namespace, mtu: u32) -> Result<(), NetworkError> {
    let set = |link| {
        let request = rtnetlink::set_link(link, LinkAttribute::Mtu(mtu));
        rtnetlink::execute([request]).map_err(failed(format!("set the Pod MTU to {mtu}")))
    };
    set(host_end)?;
    inside(namespace, || set(POD_END_INDEX))
}

/// The Pod's default route.
pub fn default_route(family: Family) -> Route {
    let (everything, gateway) = match family {
        Family::Ipv4 => (IpAddr::from(Ipv4Addr::UNSPECIFIED), LINK_LOCAL_IPV4.into()),
        Family::Ipv6 => (Ipv6Addr::UNSPECIFIED.into(), LINK_LOCAL_IPV6.into()),
    };
    Route::new(IpNet::new_assert(everything, 0), POD_END_INDEX).via(gateway)
}

/// Enables IPv6 on a link, without autoconfiguration. Without a link-local address, the node also sends no ICMPv6 redirects.
pub fn enable_ipv6(link: &str) -> Result<(), NetworkError> {
    let settings = [("addr_gen_mode", "1"), ("accept_ra", "0"), ("accept_redirects", "0"), ("disable_ipv6", "0")];
    settings.into_iter().try_for_each(|(name, value)| set_sysctl(&format!("ipv6/conf/{link}/{name}"), value))
}

fn disable_ipv6(link: &str) {
    // The sysctl is missing if the kernel has no IPv6.
    let _ = set_sysctl(&format!("ipv6/conf/{link}/disable_ipv6"), "1");
}

/// Sets `net.ipv4.conf.LINK.NAME`.
pub fn set_ipv4_conf(link: &str, name: &str, value: &str) -> Result<(), NetworkError> {
    set_sysctl(&format!("ipv4/conf/{link}/{name}"), value)
}

/// Sets a sysctl by its path below `/proc/sys/net`.
pub fn set_sysctl(name: &str, value: &str) -> Result<(), NetworkError> {
    let path = format!("/proc/sys/net/{name}");
    fs::write(&path, value).map_err(failed(format!("set {path}")))
}

/// Calls `configure` in a Pod's namespace.
pub fn inside<T>(
    namespace: &Namespace,
    configure: impl FnOnce() -> Result<T, NetworkError>,
) -> Result<T, NetworkError> {
    namespace.enter(configure).map_err(failed("enter the Pod's network namespace"))?
}
