//! hostPorts in the kernel datapath, as DNAT rules in the table `coracle-hostports`.
//!
//! The Pod sees the client's IP, and NetworkPolicy applies. Loopback destinations are not translated, because that would require
//! `route_localnet`. The table exists only while there is a hostPort.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use cluster_network::node::MASQUERADE_MARK;
use ipnet::IpNet;
pub use nftables::Protocol;
use nftables::{
    Chain, Family, Field, Hook, Rule, Table, Value, Verdict, address_type,
    conntrack::{self, Flow},
    priority,
};
use nix::ifaddrs::getifaddrs;
use tokio::sync::watch;

use crate::{NetworkError, error::failed};

const TABLE: &str = "coracle-hostports";
const CHAIN: &str = "hostports";
/// Services take precedence, as with kube-proxy and the `portmap` plugin.
const PRIORITY: i32 = priority::DSTNAT + 1;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One hostPort in one IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortMapping {
    /// The transport protocol.
    pub protocol: Protocol,
    /// An unspecified IP stands for all of the node's IPs in its family.
    pub host: SocketAddr,
    /// The Pod IP of the same family, and the container port.
    pub pod: SocketAddr,
}

/// A failure to open a hostPort.
#[derive(Debug, thiserror::Error)]
pub enum HostPortError {
    /// Another sandbox has the port.
    #[error("failed to open hostPort {0}: another Pod uses it")]
    Conflict(u16),
    /// The kernel rejected the rules, for this reason.
    #[error("failed to update the rules of hostPorts: {0}")]
    Commit(String),
}

/// The hostPorts of all sandboxes. Changes reach the kernel while [`Self::run`] is running.
#[derive(Debug, Default)]
pub struct HostPortTable {
    desired: watch::Sender<Desired>,
    status: watch::Sender<Status>,
}

#[derive(Debug, Default)]
struct Desired {
    generation: u64,
    by_sandbox: BTreeMap<String, Vec<PortMapping>>,
}

/// The result of the last commit.
#[derive(Debug, Default)]
struct Status {
    generation: u64,
    error: Option<String>,
}

impl HostPortTable {
    /// Adds the hostPorts of a sandbox.
    ///
    /// # Errors
    /// Fails if one of them overlaps with a hostPort of another sandbox.
    pub fn insert(&self, sandbox: &str, mappings: Vec<PortMapping>) -> Result<(), HostPortError> {
        let mut result = Ok(());
        self.desired.send_if_modified(|desired| {
            let is_taken = |new: &&PortMapping| desired.by_sandbox.values().flatten().any(|old| old.overlaps(new));
            match mappings.iter().find(is_taken) {
                Some(taken) => result = Err(HostPortError::Conflict(taken.host.port())),
                None => {
                    desired.by_sandbox.insert(sandbox.to_owned(), mappings);
                    desired.generation += 1;
                }
            }
            result.is_ok()
        });
        result
    }

    /// Removes the hostPorts of a sandbox. Returns whether it had any.
    pub fn remove(&self, sandbox: &str) -> bool {
        self.desired.send_if_modified(|desired| {
            let is_removed = desired.by_sandbox.remove(sandbox).is_some();
            desired.generation += u64::from(is_removed);
            is_removed
        })
    }

    /// Waits until the changes so far have been committed.
    ///
    /// # Errors
    /// Fails if the commit failed. It is retried in the background.
    pub async fn flush(&self) -> Result<(), HostPortError> {
        let generation = self.desired.borrow().generation;
        let mut status = self.status.subscribe();

        let status = status.wait_for(|status| status.generation >= generation).await;
        status.ok().and_then(|status| status.error.clone()).map_or(Ok(()), |error| Err(HostPortError::Commit(error)))
    }

    /// Replaces the table of an earlier runtime, and then commits every change and restores the table after drift. Never returns.
    pub async fn run(&self) {
        let mut table = Table::new(TABLE);
        let mut changes = self.desired.subscribe();
        let mut committed = BTreeSet::new();

        loop {
            let (generation, mappings) = {
                let desired = changes.borrow_and_update();
                (desired.generation, desired.by_sandbox.values().flatten().copied().collect::<BTreeSet<_>>())
            };

            let error = commit(&mut table, &mappings).await.err().map(|error| error.to_string());
            // A kernel without nftables has no table to delete.
            let must_retry = error.is_some() && !(mappings.is_empty() && committed.is_empty());
            if must_retry {
                tracing::error!(error, "failed to update the rules of hostPorts; retrying");
            } else {
                delete_stale_udp_flows(&committed, &mappings).await;
                committed = mappings;
            }

            self.status.send_replace(Status { generation, error });
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if must_retry => {}
                // Flows that began while the rules were missing were not translated.
                () = table.drifted() => committed.clear(),
            }
        }
    }
}

impl PortMapping {
    fn overlaps(&self, other: &Self) -> bool {
        self.protocol == other.protocol && (self.matches(other.host) || other.matches(self.host))
    }

    /// Whether the rule applies to `destination`, which is an address of the node.
    fn matches(&self, destination: SocketAddr) -> bool {
        let is_wildcard = self.host.ip().is_unspecified() && self.host.is_ipv4() == destination.is_ipv4();
        self.host.port() == destination.port() && (is_wildcard || self.host.ip() == destination.ip())
    }

    fn rules(&self) -> [Rule; 2] {
        let family = Family::of(self.pod.ip());
        let mut rule = Rule::new()
            .family(family)
            .equal(Field::Protocol, self.protocol)
            .equal(Field::Dport, Value::port(self.host.port()));
        if !self.host.ip().is_unspecified() {
            rule = rule.equal(Field::Daddr(family), self.host.ip());
        }

        // A Pod would drop a packet from its own IP.
        let hairpin = rule.clone().equal(Field::Saddr(family), self.pod.ip()).set_mark_bits(MASQUERADE_MARK);
        [hairpin, rule.dnat(self.pod)]
    }
}

async fn commit(table: &mut Table, mappings: &BTreeSet<PortMapping>) -> Result<(), nftables::Error> {
    if mappings.is_empty() {
        return table.delete().await;
    }

    let loopback = [IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8), IpAddr::from(Ipv6Addr::LOCALHOST).into()];
    let skip_loopback = loopback.map(|cidr| Rule::new().in_cidr(Field::Daddr, cidr).verdict(Verdict::Return));
    let rules = skip_loopback.into_iter().chain(mappings.iter().flat_map(PortMapping::rules));
    table.set_chain(CHAIN, Chain::regular(rules));

    let to_node = Rule::new().equal(Field::DaddrType, Value::integer(address_type::LOCAL));
    let jump = to_node.verdict(Verdict::Jump(CHAIN.to_owned()));
    table.set_chain("prerouting", Chain::nat(Hook::Prerouting, PRIORITY, [jump.clone()]));
    table.set_chain("output", Chain::nat(Hook::Output, PRIORITY, [jump]));
    table.commit().await
}

/// A UDP flow keeps its first translation for as long as the client sends, so the flows of changed hostPorts are deleted.
async fn delete_stale_udp_flows(old: &BTreeSet<PortMapping>, new: &BTreeSet<PortMapping>) {
    let udp = |mappings: BTreeSet<PortMapping>| -> Vec<_> {
        mappings.into_iter().filter(|mapping| mapping.protocol == Protocol::Udp).collect()
    };
    let removed = udp(old - new);
    let added = udp(new - old);
    if removed.is_empty() && added.is_empty() {
        return;
    }

    let delete = move || -> Result<usize, NetworkError> {
        let node_ips = node_ips().map_err(failed("list the node's addresses"))?;
        let is_stale = |flow: &Flow| {
            let destination = flow.original.destination;
            let server = flow.reply.source;
            removed.iter().any(|mapping| mapping.matches(destination) && mapping.pod == server)
                || node_ips.contains(&destination.ip())
                    && added.iter().any(|mapping| mapping.matches(destination) && mapping.pod != server)
        };
        Ok(conntrack::delete_flows(Protocol::Udp, is_stale)?)
    };
    if let Ok(Err(error)) = tokio::task::spawn_blocking(delete).await {
        tracing::warn!(%error, "UDP clients may keep reaching the previous owner of a hostPort");
    }
}

/// The node's IPs on which DNAT serves hostPorts and node ports: all except loopback ones.
///
/// # Errors
/// Fails if the addresses cannot be listed.
pub fn node_ips() -> io::Result<HashSet<IpAddr>> {
    let addresses = getifaddrs()?.filter_map(|link| link.address);
    let ips = addresses.filter_map(|address| {
        let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        ipv4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
    });
    Ok(ips.filter(|ip| !ip.is_loopback()).collect())
}

#[cfg(test)]
mod tests;
