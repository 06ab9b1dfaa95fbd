//! Reports the ports that Services open although the host's firewall denies them.
//!
//! DNAT turns a Service's packets into forwarded ones, which never traverse the input hook. This module runs a [`Probe`] through
//! the input rules instead, as if a host process had the port. No packet is sent.
//!
//! The probe comes from an arbitrary client, so a rule for certain sources does not match it. Neither does a rule with a condition
//! that is not modelled.

mod iptables;
mod native;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster_network::{
    Problem, ProblemKind,
    exposed_ports::{ExposedPort, ExposedPorts},
};
use nftables::Family;
use nix::libc::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};

use super::{
    iptables_in_use,
    native::{ForeignChain, foreign_chains},
};
use crate::{Config, Error, reconciler::read_snapshot, snapshot::Link};

/// The kernel's limit on nested jumps in nftables. iptables-legacy has none, but real rulesets stay far below it.
const JUMP_DEPTH_MAX: usize = 16;

/// The first packet of a connection from outside the cluster.
#[derive(Debug, Clone, Copy)]
struct Probe<'a> {
    family: Family,
    /// The IP protocol number.
    protocol: i32,
    /// `None` for a node port in the IP family that the node IP does not have.
    destination: Option<IpAddr>,
    port: u16,
    /// The link with the node IP.
    link: Option<&'a Link>,
}

/// The effect of a rule on a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Accept,
    /// Drop or reject.
    Deny,
    Continue,
    Return,
    Jump(String),
    Goto(String),
}

/// The chains of one table.
trait Ruleset {
    /// The verdict of each rule in `chain`, in order.
    fn verdicts(&self, chain: &str, probe: &Probe<'_>) -> impl Iterator<Item = Verdict>;

    /// Whether the base chain `chain` denies the probe.
    fn denies(&self, chain: &str, has_drop_policy: bool, probe: &Probe<'_>) -> bool {
        self.traverse(chain, probe, 0).unwrap_or(has_drop_policy)
    }

    /// Whether the probe is denied, or `None` if it returns to the calling chain.
    fn traverse(&self, chain: &str, probe: &Probe<'_>, depth: usize) -> Option<bool> {
        if depth > JUMP_DEPTH_MAX {
            return Some(false);
        }

        for verdict in self.verdicts(chain, probe) {
            match verdict {
                Verdict::Accept => return Some(false),
                Verdict::Deny => return Some(true),
                Verdict::Continue => {}
                Verdict::Return => return None,
                Verdict::Goto(target) => return self.traverse(&target, probe, depth + 1),
                Verdict::Jump(target) => {
                    if let Some(is_denied) = self.traverse(&target, probe, depth + 1) {
                        return Some(is_denied);
                    }
                }
            }
        }
        None
    }
}

/// One base chain on the input hook.
enum InputChain {
    Iptables(Family, iptables::Listing),
    Native(ForeignChain, native::Table),
}

impl InputChain {
    fn read_all() -> Result<Vec<Self>, Error> {
        let foreign = foreign_chains()?;
        let mut chains = Vec::new();
        for iptables in iptables_in_use(&foreign) {
            chains
                .extend(iptables.list()?.map(|text| Self::Iptables(iptables.family, iptables::Listing::parse(&text))));
        }

        // Only the `iptables` command can decode the matches in its tables.
        for chain in foreign.into_iter().filter(|chain| !chain.is_forward && chain.iptables_family().is_none()) {
            let table = native::Table::read(&chain)?;
            chains.push(Self::Native(chain, table));
        }
        Ok(chains)
    }

    fn denies(&self, probe: &Probe<'_>) -> bool {
        match self {
            Self::Iptables(family, listing) => *family == probe.family && listing.denies_input(probe),
            Self::Native(chain, table) => {
                chain.sees(probe.family) && table.denies(&chain.name, chain.has_drop_policy, probe)
            }
        }
    }

    fn description(&self) -> String {
        match self {
            Self::Iptables(Family::Ipv4, _) => "the INPUT chain of iptables".to_owned(),
            Self::Iptables(Family::Ipv6, _) => "the INPUT chain of ip6tables".to_owned(),
            Self::Native(chain, _) => format!("the chain {:?} of the nftables table {:?}", chain.name, chain.table),
        }
    }
}

/// Returns one problem for each Service that has a denied port.
pub fn bypassed_ports(config: &Config, ports: &ExposedPorts) -> Result<Vec<Problem>, Error> {
    let chains = InputChain::read_all()?;
    if chains.is_empty() {
        return Ok(Vec::new());
    }

    let host = read_snapshot()?;
    let link = host.foreign_address(config.node_ip).and_then(|address| host.link(address.link));

    let mut denied = BTreeMap::new();
    for (port, service) in ports {
        let probe = Probe::new(port, config.node_ip, link);
        let Some(chain) = chains.iter().find(|chain| chain.denies(&probe)) else { continue };

        let name = [&service.namespace, &service.name].map(|part| part.as_deref().unwrap_or_default()).join("/");
        let (_, _, numbers) = denied.entry(name).or_insert_with(|| (service, chain, BTreeSet::new()));
        numbers.insert((probe.port, port.protocol));
    }

    let problems = denied.into_iter().map(|(name, (service, chain, numbers))| {
        let numbers: Vec<_> = numbers.iter().map(|(number, protocol)| format!("{number}/{protocol}")).collect();
        let message = format!(
            "Service {name} opens {} on node {} although the host's firewall denies that in {}, which forwarded traffic does not \
             traverse; allow the ports there, or restrict the Service",
            numbers.join(", "),
            config.node_name,
            chain.description()
        );
        Problem { kind: ProblemKind::FirewallBypassed, reason: "FirewallBypassed", message, object: Some(service.clone()) }
    });
    Ok(problems.collect())
}

impl<'a> Probe<'a> {
    fn new(port: &ExposedPort, node_ip: IpAddr, link: Option<&'a Link>) -> Self {
        let protocol = match port.protocol {
            "UDP" => IPPROTO_UDP,
            "SCTP" => IPPROTO_SCTP,
            _ => IPPROTO_TCP,
        };

        let ip = port.address.ip();
        let family = Family::of(ip);
        let destination =
            if ip.is_unspecified() { (Family::of(node_ip) == family).then_some(node_ip) } else { Some(ip) };
        Self { family, protocol, destination, port: port.address.port(), link }
    }
}
