//! The forwarding sysctls.
//!
//! The kernel treats every non-zero value as on. Coracle writes 2, and everything else writes 1. The value itself therefore records
//! who enabled forwarding, across agent restarts, and it changes to 1 when Docker or an administrator enables forwarding later. Only
//! where it is 2 does the [nftables table](crate::rules) restrict forwarding to Pod traffic.

use std::{fs, io, path::PathBuf};

use crate::{
    Config, Error,
    snapshot::{Link, Snapshot},
};

const OFF: &str = "0";
const ON: &str = "1";
const ON_FOR_PODS: &str = "2";
/// The value of `accept_ra` that accepts router advertisements even while forwarding is on.
const ALWAYS_ACCEPT_RA: &str = "2";

/// The links from which the host would not forward packets without Coracle.
#[derive(Debug, Default, Clone)]
pub struct Restrictions {
    pub ipv4_links: Vec<String>,
    /// IPv6 forwarding is global. If it is restricted, these are the links that forward regardless.
    pub ipv6_exempt_links: Option<Vec<String>>,
}

impl Restrictions {
    /// Returns the restrictions that must be in force before [`enable`] is called.
    pub fn read(config: &Config, host: &Snapshot) -> Self {
        let is_restricted = |sysctl: Sysctl| sysctl.read().is_some_and(|value| value == OFF || value == ON_FOR_PODS);
        // The bridge of a CNI plugin has an address in the Pod CIDR.
        let leads_to_pods = |link: &Link| {
            let mut addresses = host.addresses.iter().filter(|address| address.link == link.index);
            config.has_external_cni && addresses.any(|address| config.network.pods.contains(address.cidr.addr()))
        };
        let foreign = || host.links.iter().filter(|link| !link.is_own());

        let ipv4 = foreign().filter(|link| !leads_to_pods(link) && is_restricted(Sysctl::ipv4(&link.name)));
        let is_forced = |link: &Link| Sysctl::ipv6(&link.name, "force_forwarding").is(ON);
        let exempt = foreign().filter(|link| leads_to_pods(link) || is_forced(link)).map(|link| link.name.clone());
        let ipv6 = Sysctl::ipv6("all", "forwarding");
        let restricts_ipv6 = ipv6.is(ON_FOR_PODS) || (config.network.pods.ipv6.is_some() && ipv6.is(OFF));
        Self {
            ipv4_links: ipv4.map(|link| link.name.clone()).collect(),
            ipv6_exempt_links: restricts_ipv6.then(|| exempt.collect()),
        }
    }
}

/// Enables forwarding on every link of `host` on which Pod traffic can arrive.
pub fn enable(config: &Config, host: &Snapshot) -> Result<(), Error> {
    let has_ipv4 =
        |link: &Link| host.addresses.iter().any(|address| address.link == link.index && address.cidr.addr().is_ipv4());
    for link in host.links.iter().filter(|link| link.name != "lo" && (link.is_own() || has_ipv4(link))) {
        enable_ipv4(&link.name)?;
    }

    if config.network.pods.ipv6.is_some() && Sysctl::ipv6("all", "forwarding").is(OFF) {
        set_ipv6_forwarding(host, ON_FOR_PODS)?;
    }
    Ok(())
}

/// Enables IPv4 forwarding on one link, unless it is on.
pub fn enable_ipv4(link: &str) -> Result<(), Error> {
    let sysctl = Sysctl::ipv4(link);
    if sysctl.is(OFF) { sysctl.write(ON_FOR_PODS) } else { Ok(()) }
}

/// Disables forwarding wherever Coracle enabled it.
pub fn restore(host: &Snapshot) -> Result<(), Error> {
    let sysctls = host.links.iter().map(|link| Sysctl::ipv4(&link.name));
    sysctls.filter(|sysctl| sysctl.is(ON_FOR_PODS)).try_for_each(|sysctl| sysctl.write(OFF))?;

    if Sysctl::ipv6("all", "forwarding").is(ON_FOR_PODS) {
        set_ipv6_forwarding(host, OFF)?;
    }
    Ok(())
}

/// Changes only the global switch, which alone decides whether packets are forwarded.
///
/// The kernel copies it to every link, where it selects between the roles of host and router. It then deletes the default routes
/// from router advertisements and ignores further ones. So the links accept advertisements unconditionally during the change, and
/// get their old settings back afterwards.
fn set_ipv6_forwarding(host: &Snapshot, value: &str) -> Result<(), Error> {
    let names = || host.links.iter().map(|link| link.name.as_str()).chain(["default"]);
    let sysctls = |name| names().map(move |link| Sysctl::ipv6(link, name));
    let saved: Vec<_> = ["forwarding", "force_forwarding", "accept_ra"]
        .into_iter()
        .flat_map(sysctls)
        .filter_map(|sysctl| sysctl.read().map(|value| (sysctl, value)))
        .collect();

    let changed = sysctls("accept_ra")
        .filter(|sysctl| sysctl.is(ON))
        .try_for_each(|sysctl| sysctl.write(ALWAYS_ACCEPT_RA))
        .and_then(|()| Sysctl::ipv6("all", "forwarding").write(value));
    let restored =
        saved.iter().filter(|(sysctl, value)| !sysctl.is(value)).try_for_each(|(sysctl, value)| sysctl.write(value));
    changed.and(restored)
}

/// A file in `/proc/sys`, which shows the network namespace of the calling thread. It disappears with its link.
struct Sysctl(PathBuf);

impl Sysctl {
    fn ipv4(link: &str) -> Self {
        Self(format!("/proc/sys/net/ipv4/conf/{link}/forwarding").into())
    }

    fn ipv6(link: &str, name: &str) -> Self {
        Self(format!("/proc/sys/net/ipv6/conf/{link}/{name}").into())
    }

    fn read(&self) -> Option<String> {
        fs::read_to_string(&self.0).ok().map(|value| value.trim().to_owned())
    }

    fn is(&self, value: &str) -> bool {
        self.read().is_some_and(|current| current == value)
    }

    fn write(&self, value: &str) -> Result<(), Error> {
        match fs::write(&self.0, value) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(Error::host(format!("write {}", self.0.display()))(error))
            }
            _ => Ok(()),
        }
    }
}
