//! Pod network namespaces in the userspace datapath, where Pod IPs are local to the node.
//!
//! Wasm guests bind their Pod IP in the node's namespace. A Pod with Linux containers gets a namespace with the same kind of IP:
//!
//! ```text
//!   node                                                     Pod
//!   local   127.0.0.0/8  dev lo                              127.0.0.1/10             on lo
//!   unicast 127.64.0.5   dev coracle… (in the local table)   127.64.0.5, 240.64.0.5   on eth0
//!           240.64.0.5   dev coracle…                        127.64.0.0/10 dev eth0 src 127.64.0.5
//!                                                            default       dev eth0 src 240.64.0.5
//! ```
//!
//! **Pod IP.** The veth pair carries loopback addresses because it has `route_localnet`, and the route to the Pod is more specific
//! than the local one. Guests, the service proxy and other Pods therefore reach the Pod without NAT. Other CIDRs work the same way
//! after [`add_local_route`].
//!
//! **Alias.** Traffic that leaves the cluster has a source in the reserved 240.0.0.0/4, and is masqueraded. Replies to a loopback
//! source would be dropped unless every link of the node had `route_localnet`. The alias also serves software that looks for an
//! address outside 127.0.0.0/8 to decide whether it has a network.
//!
//! **Cleanup.** The kernel deletes links and routes with the namespace. [`sync_rules`] deletes the nftables table after the last link.

mod rules;
#[cfg(test)]
mod tests;

use std::{fs, net::Ipv4Addr, ops::Range};

use cluster_network::{blocks::gateway_ip, node::LINK_PREFIX};
use ipnet::Ipv4Net;
use netlink::rtnetlink::{self, LOOPBACK_INDEX, Route};
use nftables::Family;

pub use self::rules::{maintain_rules, sync_rules};
use crate::{
    Namespace, NetworkError,
    error::failed,
    veth::{self, POD_END_INDEX, POD_END_NAME},
};

/// The address of `lo` in a new namespace.
const DEFAULT_LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 8);
/// The part of 127.0.0.0/8 that stays private to each namespace.
pub(crate) const PRIVATE_LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 10);
/// The part of 127.0.0.0/8 for Pods and Services.
const CLUSTER_LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 64, 0, 0), 10);
const ALIASES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(240, 0, 0, 0), 4);

/// Creates a namespace for the Pod with `ip` in the node's `block`. It is owned by a new user namespace if `host_ids` is given.
/// [`sync_rules`] must succeed before a process runs in it.
///
/// # Errors
/// Fails without root, or if the kernel lacks veth.
pub fn attach(ip: Ipv4Addr, block: Ipv4Net, host_ids: Option<&Range<u32>>) -> Result<Namespace, NetworkError> {
    let namespace = veth::create_pod_namespace(host_ids)?;
    create_link(ip, block, &namespace).inspect_err(|_| {
        // Report the original error, not a cleanup error.
        let _ = detach(ip);
    })?;
    Ok(namespace)
}

/// Deletes the link of the Pod with `ip`, if it exists, so that the IP is local to the node again. Call [`sync_rules`] afterwards.
///
/// # Errors
/// Fails without root.
pub fn detach(ip: Ipv4Addr) -> Result<(), NetworkError> {
    veth::delete(&link_name(ip))
}

/// Lets processes on the node bind any address in `cidr`. A loopback CIDR needs no route.
///
/// # Errors
/// Fails without root.
pub fn add_local_route(cidr: Ipv4Net) -> Result<(), NetworkError> {
    if cidr.addr().is_loopback() {
        return Ok(());
    }
    rtnetlink::execute([Route::local(cidr).replace()]).map_err(failed(format!("add a local route for {cidr}")))
}

/// Undoes [`add_local_route`]. Succeeds if there is no such route.
///
/// # Errors
/// Fails without root.
pub fn delete_local_route(cidr: Ipv4Net) -> Result<(), NetworkError> {
    rtnetlink::delete(Route::local(cidr).delete()).map_err(failed(format!("delete the local route for {cidr}")))
}

fn create_link(ip: Ipv4Addr, block: Ipv4Net, namespace: &Namespace) -> Result<(), NetworkError> {
    enable_forwarding()?;
    // The node connects to the Pod from an address in the block.
    add_local_route(block)?;

    let name = link_name(ip);
    let link = veth::create(&name, ip, namespace)?;
    veth::set_ipv4_conf(&name, "route_localnet", "1")?;
    // Drops packets with a spoofed source.
    veth::set_ipv4_conf(&name, "rp_filter", "1")?;

    let pod = Ipv4Net::from(ip);
    let alias = Ipv4Net::from(alias(ip));
    veth::inside(namespace, || {
        veth::set_ipv4_conf(POD_END_NAME, "route_localnet", "1")?;
        rtnetlink::execute([
            rtnetlink::delete_address(LOOPBACK_INDEX, DEFAULT_LOOPBACK),
            rtnetlink::add_address(LOOPBACK_INDEX, PRIVATE_LOOPBACK),
            rtnetlink::add_address(POD_END_INDEX, pod),
            rtnetlink::add_address(POD_END_INDEX, alias),
            Route::new(CLUSTER_LOOPBACK, POD_END_INDEX).source(ip.into()).replace(),
            Route::new(block, POD_END_INDEX).source(ip.into()).replace(),
            veth::default_route(Family::Ipv4).source(alias.addr().into()).replace(),
        ])
        .map_err(failed("configure the Pod's addresses"))
    })?;

    let to_pod = Route::new(pod, link).in_local_table().source(gateway_ip(block.into()));
    rtnetlink::execute([Route::new(alias, link).replace(), to_pod.replace()])
        .map_err(failed(format!("add a route to {ip}")))
}

/// Writing the sysctl resets the setting of every link, so it is written only if it is off.
fn enable_forwarding() -> Result<(), NetworkError> {
    let is_enabled = fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value.trim() == "1");
    if is_enabled { Ok(()) } else { veth::set_sysctl("ipv4/ip_forward", "1") }
}

/// Undoes the addressing of this datapath in the current namespace, which is the Pod's. Only `ip` remains, without routes.
pub(crate) fn reset_pod_end(ip: Ipv4Addr) -> Result<(), NetworkError> {
    let reset = || {
        rtnetlink::execute([
            rtnetlink::set_down(POD_END_INDEX),
            rtnetlink::add_address(LOOPBACK_INDEX, DEFAULT_LOOPBACK),
        ])?;
        rtnetlink::delete(rtnetlink::delete_address(LOOPBACK_INDEX, PRIVATE_LOOPBACK))?;
        rtnetlink::delete(rtnetlink::delete_address(POD_END_INDEX, Ipv4Net::from(alias(ip))))
    };

    reset().map_err(failed("reset the Pod's addresses"))?;
    veth::set_ipv4_conf(POD_END_NAME, "route_localnet", "0")?;
    veth::bring_up(POD_END_NAME).map(drop)
}

/// The name has the maximum length of 15 bytes.
pub(crate) fn link_name(ip: Ipv4Addr) -> String {
    format!("{LINK_PREFIX}{:08x}", ip.to_bits())
}

fn is_link_name(name: &str) -> bool {
    name.strip_prefix(LINK_PREFIX).is_some_and(|ip| ip.len() == 8 && ip.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn alias(ip: Ipv4Addr) -> Ipv4Addr {
    let [_, b, c, d] = ip.octets();
    Ipv4Addr::new(240, b, c, d)
}
