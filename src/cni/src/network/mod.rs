//! A network of a pod's own, for those that have processes: in a namespace, with the address that the pod has anyway.
//!
//! Guests are given their pod's address by this program ([`crate::ports`]), but a process takes what the kernel has. So its
//! pod gets a namespace with one link to the node:
//!
//! ```text
//!   the node                                                 the pod
//!   local   127.0.0.0/8  dev lo       (as ever)              127.0.0.1/10             on lo: its own localhost
//!   unicast 127.64.0.5   dev coracle… (in the local table)   127.64.0.5, 240.64.0.5   on eth0
//!           240.64.0.5   dev coracle…                        127.64.0.0/10 dev eth0 src 127.64.0.5
//!                                                            default       dev eth0 src 240.64.0.5
//! ```
//!
//! **One plan of addresses.** Loopback addresses are carried over a link whose `route_localnet` is set, and a route to one
//! address wins over the one to all of them. So everybody on the node, guests and Services included, reaches such a pod at
//! its address and is reached from there, without translation; each sees who speaks to it. Tried on Linux 6.18.
//!
//! **Other ranges** work the same way once they are this node's own ([`own`]).
//!
//! **The second address** is for everything that is not the cluster's: an answer from outside to a loopback address would
//! be dropped where it arrives, unless all links of the node were opened for such addresses. It is of a class that nobody
//! uses, is made from the first and never leaves the node (`filter`). Programs that look for an address that is no
//! loopback one also find it, and libraries that otherwise believe that there is no network.
//!
//! **Nothing is left.** All of it is the kernel's, and goes with the last process, socket and handle of the namespace. No
//! process is ever in one that is not finished. What stays is a table of rules, the same for all, which the last pod takes
//! along or the next start of a runtime.

mod filter;
mod link;
mod namespace;
mod netlink;
mod nft;

use std::{
    fs, io,
    net::Ipv4Addr,
    ops,
    os::fd::{AsFd, AsRawFd},
};

use crate::Range;
pub use namespace::Namespace;

/// With an address behind it this is as long as a link's name can be.
const LINK_PREFIX: &str = "coracle";
/// What of 127.0.0.0/8 is the node's own.
const OWN: Range = Range { first: Ipv4Addr::new(127, 0, 0, 0), bits: 10 };
/// What of it is the cluster's.
const CLUSTER: Range = Range { first: Ipv4Addr::new(127, 64, 0, 0), bits: 10 };
/// Where pods have their second addresses.
const ALIASES: Range = Range { first: Ipv4Addr::new(240, 0, 0, 0), bits: 4 };

/// What was tried, and why it did not work.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {source}")]
pub struct NetworkError {
    what: String,
    source: io::Error,
}

fn failed<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> NetworkError {
    let what = what.into();
    move |source| NetworkError { what, source: source.into() }
}

/// Makes a namespace for the pod at `address`, which is of the node's `range`. It is there as long as somebody uses it.
/// It belongs to `users`, if the pod has its own. To be called in the node's network, as all here.
///
/// # Errors
/// When the kernel cannot, or this user may not.
pub fn link(address: Ipv4Addr, range: Range, users: Option<&ops::Range<u32>>) -> Result<Namespace, NetworkError> {
    let made = make(address, range, users);
    if made.is_err() {
        // It is the first error that is told.
        let _ = unlink(address);
    }
    made
}

/// Makes sure that programs of this node can listen at the addresses of `range`, as they can at loopback ones anyway.
///
/// # Errors
/// When this user may not.
pub fn own(range: Range) -> Result<(), NetworkError> {
    if range.first.is_loopback() {
        return Ok(());
    }
    link::ask(vec![link::own(range)]).map_err(failed(format!("take the addresses {range}")))
}

/// Takes the link of the pod at `address` away, so that the address is free for another. One that is gone is no error.
///
/// # Errors
/// When this user may not.
pub fn unlink(address: Ipv4Addr) -> Result<(), NetworkError> {
    remove(&name(address))?;
    clear()
}

/// Removes what is left where no pod has a link any more.
///
/// # Errors
/// When this user may not.
pub fn clear() -> Result<(), NetworkError> {
    let changed = || -> io::Result<()> {
        if !has_links()? {
            filter::remove()?;
            // Another runtime may have made one meanwhile, and found the rules still there.
            if has_links()? {
                filter::put(OWN, ALIASES)?;
            }
        }
        Ok(())
    };
    changed().map_err(failed("remove the rules for pods"))
}

fn has_links() -> io::Result<bool> {
    fs::read_to_string("/proc/thread-self/net/dev").map(|table| table.contains(LINK_PREFIX))
}

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

fn make(address: Ipv4Addr, range: Range, users: Option<&ops::Range<u32>>) -> Result<Namespace, NetworkError> {
    let name = name(address);
    let addresses = [address, alias(address)];
    let namespace =
        users.map_or_else(Namespace::new, Namespace::of_users).map_err(failed("make a network namespace"))?;

    // Only if it is not so: saying it again would undo what was set for single links.
    if !fs::read_to_string(FORWARDING).is_ok_and(|text| text.trim() == "1") {
        set(FORWARDING, "1")?;
    }

    // Who dials the pod does so from one of them.
    own(range)?;
    // Of a pod that had this address and is not quite gone.
    remove(&name)?;
    let link = link::make(&name, address, namespace.as_fd().as_raw_fd());
    link::ask(vec![link]).map_err(failed(format!("make link {name}")))?;
    filter::put(OWN, ALIASES).map_err(failed("set the rules for pods (nftables)"))?;

    // Only the second version of the protocol has addresses that are not ours to give.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
    set(&format!("/proc/sys/net/ipv4/conf/{name}/route_localnet"), "1")?;

    // Who sends from another address than its own is not heard.
    set(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"), "1")?;

    let inside = namespace.enter(|| {
        let _ = fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "1");
        set("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1")?;
        // As other runtimes have it: here no port and no ping is a privilege.
        set("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
        set("/proc/sys/net/ipv4/ping_group_range", "0 2147483647")?;
        link::ask(link::inside(addresses, [CLUSTER, range])).map_err(failed("set a pod's addresses"))
    });
    inside.map_err(failed("enter a pod's network"))??;

    let number = link::number(&name).map_err(failed(format!("find link {name}")))?;
    let node = Ipv4Addr::from(u32::from(range.first) + 1);
    link::ask(link::outside(addresses, number, node)).map_err(failed(format!("set the way to {address}")))?;
    Ok(namespace)
}

fn remove(link: &str) -> Result<(), NetworkError> {
    match link::ask(vec![link::remove(link)]) {
        Err(error) if error.raw_os_error() != Some(nix::libc::ENODEV) => {
            Err(failed(format!("remove link {link}"))(error))
        }
        _gone => Ok(()),
    }
}

fn set(path: &str, value: &str) -> Result<(), NetworkError> {
    fs::write(path, value).map_err(failed(format!("set {path}")))
}

fn name(address: Ipv4Addr) -> String {
    format!("{LINK_PREFIX}{:08x}", u32::from(address))
}

/// The same address in a class that nobody uses.
fn alias(address: Ipv4Addr) -> Ipv4Addr {
    let [_, b, c, d] = address.octets();
    Ipv4Addr::new(240, b, c, d)
}

#[cfg(test)]
mod tests;
