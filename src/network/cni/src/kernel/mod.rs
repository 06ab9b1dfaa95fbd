//! Pod network namespaces in the kernel datapath, where the node routes every packet of a Pod.
//!
//! ```text
//!   node                                                Pod with Linux containers
//!   10.32.0.5    dev coraclepa200005                    10.32.0.5/32 on eth0
//!                                                       default via 169.254.1.1
//!
//!                                                       all Wasm-only Pods
//!   10.32.0.0/24 via 169.254.1.2 dev coraclepwasm       local 10.32.0.0/24, for packets from eth0 only
//!                                                       default via 169.254.1.1
//! ```
//!
//! Every host end has the node's [`gateway_ip`], which is therefore the source of the node's own and of masqueraded connections
//! to its Pods. Masquerading, anti-spoofing and forwarding on other links are the agent's responsibility.

mod tcp_redirect;
#[cfg(test)]
mod tests;
mod wasm_namespace;

use std::{
    collections::HashSet,
    net::{IpAddr, Ipv4Addr},
    ops::Range,
};

use cluster_network::{blocks::gateway_ip, node::POD_LINK_PREFIX};
use ipnet::IpNet;
use netlink::rtnetlink::{self, Route};
use netlink_packet_route::link::LinkAttribute;
use nftables::{Family, Protocol, conntrack};

pub use self::{tcp_redirect::TcpRedirect, wasm_namespace::WasmNamespace};
use crate::{
    Namespace, NetworkError, PodIps,
    error::failed,
    userspace,
    veth::{self, POD_END_INDEX, POD_END_NAME},
};

/// Up to this many IPs, filtered conntrack dumps for each are cheaper than reading the whole table.
const FILTERED_DUMPS_MAX: usize = 8;

/// The node's settings for Pod links.
#[derive(Debug, Clone)]
pub struct LinkConfig {
    /// The MTU of both ends.
    pub mtu: u32,
    /// The node's blocks, the primary ones first.
    pub blocks: Vec<IpNet>,
}

/// Creates a namespace for the Pod with `ips`. It is owned by a new user namespace if `host_ids` is given.
///
/// # Errors
/// Fails without root, or if the kernel lacks veth or a required IP family.
pub fn attach(ips: PodIps, config: &LinkConfig, host_ids: Option<&Range<u32>>) -> Result<Namespace, NetworkError> {
    let name = link_name(ips.ipv4);
    let namespace = veth::create_pod_namespace(host_ids)?;
    let connect = || {
        let link = veth::create(&name, ips.ipv4, &namespace)?;
        veth::set_mtu(link, &namespace, config.mtu)?;
        veth::inside(&namespace, || configure_pod_end(ips))?;
        configure_host_end(link, ips, &config.blocks)
    };

    connect().inspect_err(|_| {
        // Report the original error, not a cleanup error.
        let _ = veth::delete(&name);
    })?;
    Ok(namespace)
}

/// Applies `config` to the link of a running Pod that an earlier runtime attached.
///
/// A link of the [`userspace`] datapath is converted. That interrupts only the connections from its alias. Call
/// [`userspace::sync_rules`] afterwards.
///
/// # Errors
/// Fails without root, or if the Pod has no link.
pub fn adopt(ips: PodIps, config: &LinkConfig, namespace: &Namespace) -> Result<(), NetworkError> {
    let name = link_name(ips.ipv4);

    // The rename comes last, so that an interrupted conversion is repeated.
    if let Some(link) = veth::find(&userspace::link_name(ips.ipv4))? {
        veth::inside(namespace, || userspace::reset_pod_end(ips.ipv4).and_then(|()| configure_pod_end(ips)))?;
        let rename = rtnetlink::set_link(link, LinkAttribute::IfName(name.clone()));
        rtnetlink::execute([rtnetlink::set_down(link), rename]).map_err(failed(format!("rename a link to {name}")))?;
    }

    let link = veth::bring_up(&name)?;
    veth::set_mtu(link, namespace, config.mtu)?;
    configure_host_end(link, ips, &config.blocks)
}

/// Deletes the link of the Pod with the primary IP `ip`, if it exists. The IP then leads to the [`WasmNamespace`] again.
///
/// # Errors
/// Fails without root.
pub fn detach(ip: Ipv4Addr) -> Result<(), NetworkError> {
    veth::delete(&link_name(ip))
}

/// Deletes the conntrack entries of released Pod IPs, so that their flows do not reach the next owner past its NetworkPolicies.
///
/// # Errors
/// Fails without root, or if the kernel lacks `CONFIG_NF_CT_NETLINK`.
pub fn delete_flows(ips: &[IpAddr]) -> Result<(), NetworkError> {
    if ips.len() <= FILTERED_DUMPS_MAX {
        return ips.iter().try_for_each(|ip| Ok(conntrack::delete_flows_of_ip(*ip).map(drop)?));
    }

    let ips: HashSet<_> = ips.iter().collect();
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        conntrack::delete_flows(protocol, |flow| {
            ips.contains(&flow.original.source.ip()) || ips.contains(&flow.reply.source.ip())
        })?;
    }
    Ok(())
}

fn configure_pod_end(ips: PodIps) -> Result<(), NetworkError> {
    if ips.ipv6.is_some() {
        veth::enable_ipv6(POD_END_NAME)?;
    }

    let requests = ips
        .iter()
        .flat_map(|ip| [rtnetlink::add_address(POD_END_INDEX, ip), veth::default_route(Family::of(ip)).replace()]);
    rtnetlink::execute(requests).map_err(failed("configure the Pod's addresses"))
}

fn configure_host_end(link: u32, ips: PodIps, blocks: &[IpNet]) -> Result<(), NetworkError> {
    let name = link_name(ips.ipv4);
    set_host_end_sysctls(&name)?;
    if ips.ipv6.is_some() {
        veth::enable_ipv6(&name)?;
    }

    let gateways = ips.iter().filter_map(|ip| gateway(blocks, Family::of(ip)));
    let addresses = gateways.map(|gateway| rtnetlink::add_address(link, gateway));
    let routes = ips.iter().map(|ip| Route::new(ip, link).replace());
    rtnetlink::execute(addresses.chain(routes)).map_err(failed(format!("add a route to {}", ips.ipv4)))
}

fn set_host_end_sysctls(link: &str) -> Result<(), NetworkError> {
    let settings = [
        ("forwarding", "1"),
        ("rp_filter", "1"),
        ("route_localnet", "0"),
        ("accept_redirects", "0"),
        ("send_redirects", "0"),
    ];
    settings.into_iter().try_for_each(|(name, value)| veth::set_ipv4_conf(link, name, value))
}

/// The node's IP in one family.
fn gateway(blocks: &[IpNet], family: Family) -> Option<IpAddr> {
    blocks.iter().find(|block| Family::of(block.addr()) == family).copied().map(gateway_ip)
}

/// A name has at most 15 bytes, which leaves seven hex digits. They are unique within any Pod CIDR of /4 or smaller.
fn link_name(ip: Ipv4Addr) -> String {
    format!("{POD_LINK_PREFIX}{:07x}", ip.to_bits() & 0x0fff_ffff)
}
