//! The network namespace that all Wasm-only Pods of a node share.
//!
//! It has a `local` route for each block instead of an address per Pod, so a Pod costs nothing here. The local table applies only
//! to packets that arrive on `eth0`. Every packet of a guest, even to its own Pod IP, therefore leaves through the veth pair and
//! crosses the node's forward hook, where Services and NetworkPolicy apply as they do to any other Pod.
//!
//! The namespace does not separate Pods from each other. The caller must bind each socket to the IP of its Pod.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use cluster_network::node::WASM_LINK;
use ipnet::IpNet;
use netlink::rtnetlink::{self, Route};
use netlink_packet_route::{AddressFamily, link::LinkAttribute};
use nftables::Family;

use super::{gateway, set_host_end_sysctls};
use crate::{
    Namespace, NetworkError,
    error::failed,
    veth::{self, POD_END_NAME},
};

/// The next hops of the node's routes. With a next hop, the node sends no ICMP redirects for packets that return on the same link.
const NEXT_HOP_IPV4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 2);
const NEXT_HOP_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 2);
/// Higher than the default of either family, so that the route to a Linux Pod wins over one with the same prefix.
const ROUTE_METRIC: u32 = 1025;
/// A guest's socket is bound before it connects, so its port stays taken during TIME_WAIT. With about 7,000 taken ports on one IP,
/// each further bind would take milliseconds.
pub(super) const TIME_WAIT_SOCKETS_MAX: usize = 4096;

/// The shared namespace and the node's routes to it. The kernel removes them when this process exits.
#[derive(Debug)]
pub struct WasmNamespace {
    namespace: Arc<Namespace>,
    host_end: u32,
    has_ipv6: bool,
    gateways: Vec<IpAddr>,
    routes: BTreeSet<IpNet>,
}

impl WasmNamespace {
    /// Returns the `owner` that the existing link was created with, if there is one.
    ///
    /// # Errors
    /// Fails if the links cannot be read.
    pub fn current_owner() -> Result<Option<String>, NetworkError> {
        let link = rtnetlink::get_link(WASM_LINK).map_err(failed(format!("find link {WASM_LINK}")))?;
        Ok(link.into_iter().flat_map(|link| link.attributes).find_map(|attribute| match attribute {
            LinkAttribute::IfAlias(owner) => Some(owner),
            _ => None,
        }))
    }

    /// Creates the namespace without routes, replacing the link of an earlier one. `owner` becomes the link's alias.
    ///
    /// # Errors
    /// Fails without root, or if the kernel lacks veth or policy routing.
    pub fn create(mtu: u32, owner: &str) -> Result<Self, NetworkError> {
        let namespace = Namespace::new().map_err(failed("create the network namespace of Wasm Pods"))?;
        let host_end = veth::create(WASM_LINK, NEXT_HOP_IPV4, &namespace)?;
        veth::set_mtu(host_end, &namespace, mtu)?;
        set_host_end_sysctls(WASM_LINK)?;
        // The alias is optional, and limited to 255 bytes.
        let _ = rtnetlink::execute([rtnetlink::set_link(host_end, LinkAttribute::IfAlias(owner.to_owned()))]);

        veth::inside(&namespace, || {
            // Packets from other guests have a local source. A new namespace may inherit `rp_filter` from the host.
            veth::set_ipv4_conf(POD_END_NAME, "accept_local", "1")?;
            veth::set_ipv4_conf(POD_END_NAME, "rp_filter", "0")?;
            veth::set_ipv4_conf("all", "rp_filter", "0")?;
            // It may inherit forwarding too, and would then return packets that it has no local route for.
            veth::set_sysctl("ipv4/ip_forward", "0")?;
            veth::set_sysctl("ipv4/tcp_max_tw_buckets", &TIME_WAIT_SOCKETS_MAX.to_string())?;
            route_through_node(Family::Ipv4)
        })?;

        let namespace = Arc::new(namespace);
        Ok(Self { namespace, host_end, has_ipv6: false, gateways: Vec::new(), routes: BTreeSet::new() })
    }

    /// Takes over the namespace of an earlier runtime, with its connections. Returns `None` if its link has been deleted.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request.
    pub fn adopt(namespace: Namespace, mtu: u32) -> Result<Option<Self>, NetworkError> {
        let Some(host_end) = veth::find(WASM_LINK)? else { return Ok(None) };
        veth::set_mtu(host_end, &namespace, mtu)?;
        let nonlocal_bind = veth::inside(&namespace, || Ok(std::fs::read("/proc/sys/net/ipv6/ip_nonlocal_bind")))?;
        let has_ipv6 = nonlocal_bind.is_ok_and(|value| value.starts_with(b"1"));

        let namespace = Arc::new(namespace);
        Ok(Some(Self { namespace, host_end, has_ipv6, gateways: Vec::new(), routes: BTreeSet::new() }))
    }

    /// The namespace in which to create the sockets of guests.
    pub fn namespace(&self) -> &Arc<Namespace> {
        &self.namespace
    }

    /// Routes exactly the node's `blocks` and `other_ips` to the namespace.
    ///
    /// # Errors
    /// Fails if the kernel rejects a change, as it does for IPv6 blocks if it lacks IPv6. The call can be repeated.
    pub fn set_routes(&mut self, blocks: &[IpNet], other_ips: &[IpAddr]) -> Result<(), NetworkError> {
        let desired: BTreeSet<IpNet> = blocks.iter().copied().chain(other_ips.iter().map(|ip| (*ip).into())).collect();
        if !self.has_ipv6 && desired.iter().any(|cidr| cidr.addr().is_ipv6()) {
            self.enable_ipv6()?;
        }
        self.set_gateways(
            [Family::Ipv4, Family::Ipv6].into_iter().filter_map(|family| gateway(blocks, family)).collect(),
        )?;

        for cidr in &desired - &self.routes {
            let error = || failed(format!("route {cidr} to Wasm Pods"));
            veth::inside(&self.namespace, || rtnetlink::execute([Route::local(cidr).replace()]).map_err(error()))?;
            rtnetlink::execute([self.route(cidr).replace()]).map_err(error())?;
            self.routes.insert(cidr);
        }
        for cidr in &self.routes - &desired {
            let error = || failed(format!("delete the route of {cidr} to Wasm Pods"));
            rtnetlink::delete(self.route(cidr).delete()).map_err(error())?;
            veth::inside(&self.namespace, || rtnetlink::delete(Route::local(cidr).delete()).map_err(error()))?;
            self.routes.remove(&cidr);
        }
        Ok(())
    }

    /// Deletes the link and its routes now. Closed TCP sockets can keep the namespace alive for minutes after the process exits.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn disconnect(&self) -> Result<(), NetworkError> {
        rtnetlink::delete(rtnetlink::delete_link(self.host_end)).map_err(failed(format!("delete link {WASM_LINK}")))
    }

    fn enable_ipv6(&mut self) -> Result<(), NetworkError> {
        veth::enable_ipv6(WASM_LINK)?;
        veth::inside(&self.namespace, || {
            veth::enable_ipv6(POD_END_NAME)?;
            // Unlike in IPv4, a local route does not make its addresses bindable.
            veth::set_sysctl("ipv6/ip_nonlocal_bind", "1")?;
            route_through_node(Family::Ipv6)
        })?;
        self.has_ipv6 = true;
        Ok(())
    }

    fn set_gateways(&mut self, gateways: Vec<IpAddr>) -> Result<(), NetworkError> {
        let error = || failed(format!("set the addresses of link {WASM_LINK}"));

        // New addresses are added first, because deleting a link's last IPv4 address deletes its routes.
        rtnetlink::execute(gateways.iter().map(|ip| rtnetlink::add_address(self.host_end, *ip))).map_err(error())?;
        for ip in self.gateways.iter().filter(|ip| !gateways.contains(ip)) {
            rtnetlink::delete(rtnetlink::delete_address(self.host_end, *ip)).map_err(error())?;
        }
        self.gateways = gateways;
        Ok(())
    }

    fn route(&self, cidr: IpNet) -> Route {
        let next_hop = if cidr.addr().is_ipv4() { NEXT_HOP_IPV4.into() } else { NEXT_HOP_IPV6.into() };
        Route::new(cidr, self.host_end).via(next_hop).metric(ROUTE_METRIC)
    }
}

/// Sends all packets that the current namespace originates in `family` to the node.
fn route_through_node(family: Family) -> Result<(), NetworkError> {
    rtnetlink::execute([veth::default_route(family).replace()])
        .map_err(failed("add the default route of Wasm Pods"))?;

    let family = if family == Family::Ipv4 { AddressFamily::Inet } else { AddressFamily::Inet6 };
    rtnetlink::execute(rtnetlink::restrict_local_table(family, POD_END_NAME))
        .map_err(failed("add the routing rule of Wasm Pods (CONFIG_IP_MULTIPLE_TABLES, CONFIG_IPV6_MULTIPLE_TABLES)"))
}
