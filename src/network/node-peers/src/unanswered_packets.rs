//! Finds the traffic of the kernel datapath that gets no response, with the nftables table `coracle-peers`.
//!
//! A packet from a remote Pod keeps its IP in a set for [`RESPONSE_TIMEOUT`]. A packet to a remote Pod that is not in the set is
//! copied to an NFLOG group, and adds the IP itself, which limits the rate of copies. Traffic to node IPs is covered, more
//! slowly, by [`Neighbours`].

use std::{io, net::IpAddr, time::Duration};

use cluster_network::{DualStack, Problem, ProblemKind, Problems, node::POD_LINK_PREFIX};
use component_base::Backoff;
use nftables::{Chain, Family, Field, Hook, PacketLog, Rule, SetSpec, Table, Value, priority};
use tokio_util::sync::CancellationToken;

use crate::{Peers, RESPONSE_TIMEOUT, neighbours::Neighbours};

const TABLE: &str = "coracle-peers";
const GROUP: u16 = 0x6370;
const SET_CAPACITY: u32 = 1 << 16;
const PROBLEM: &str = "node-peers/nftables";
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

/// Suspects the destinations of such packets until `stopping`. A single node has no table. A commit is never cancelled, so that it
/// cannot race with a teardown.
pub async fn run(peers: Peers, pods: DualStack, problems: Problems, stopping: CancellationToken) {
    let mut nodes = peers.nodes();
    let has_peers = async { nodes.wait_for(|nodes| nodes.iter().count() > 1).await.is_ok() };
    stopping.run_until_cancelled(has_peers).await;

    let mut table = table(pods);
    let mut backoff = BACKOFF;
    while !stopping.is_cancelled() {
        if let Err(error) = observe(&peers, &mut table, &problems, &stopping).await {
            let message =
                format!("failed to watch the traffic to other nodes, so their failures are noticed late: {error}");
            let kind = ProblemKind::NetworkDegraded;
            problems.set(PROBLEM, Problem { kind, reason: "PeerHealthUnavailable", message, object: None });
            stopping.run_until_cancelled(backoff.wait()).await;
        }
    }
}

async fn observe(
    peers: &Peers,
    table: &mut Table,
    problems: &Problems,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let mut log = PacketLog::open(GROUP).map_err(io::Error::other)?;
    let mut neighbours = Neighbours::open()?;
    table.commit().await.map_err(io::Error::other)?;
    problems.clear(PROBLEM);

    loop {
        tokio::select! {
            () = stopping.cancelled() => return Ok(()),
            () = table.drifted() => table.commit().await.map_err(io::Error::other)?,
            ips = log.destination_ips() => ips?.into_iter().for_each(|ip| suspect(peers, ip)),
            ips = neighbours.lost_ips() => ips?.into_iter().for_each(|ip| suspect_neighbour(peers, ip)),
        }
    }
}

fn suspect(peers: &Peers, ip: IpAddr) {
    // Some probes go to the gateway IP, and must not cause further ones.
    let owner = peers.state.nodes.borrow().owner(ip).filter(|node| !node.gateway_ips.contains(&ip)).cloned();
    if let Some(owner) = owner {
        peers.suspect_node(&owner.name);
    }
}

fn suspect_neighbour(peers: &Peers, ip: IpAddr) {
    let nodes = peers.state.nodes.borrow().clone();
    for node in nodes.iter().filter(|node| node.node_ips.contains(&ip)) {
        // The probes of an unreachable peer fail its entry again, which must not cut their backoff short.
        let is_known = peers.state.report.borrow().0.contains_key(&node.name);
        if !is_known {
            peers.suspect_node(&node.name);
        }
    }
}

fn table(pods: DualStack) -> Table {
    let mut table = Table::new(TABLE);
    let mut incoming = Vec::new();
    let mut outgoing = Vec::new();
    let on_uplink = |link| Rule::new().lacks_prefix(link, POD_LINK_PREFIX).not_equal(link, Value::link_name("lo"));

    for cidr in pods.iter() {
        let family = Family::of(cidr.addr());
        let set = if family == Family::Ipv4 { "recent-ipv4" } else { "recent-ipv6" };
        let source = [Field::Saddr(family)];
        let destination = [Field::Daddr(family)];

        table.define_set(set, SetSpec::set(&source).dynamic(RESPONSE_TIMEOUT, SET_CAPACITY));
        incoming.push(on_uplink(Field::Iifname).in_cidr(Field::Saddr, cidr).update(set, &source, &[]));
        let unanswered = on_uplink(Field::Oifname).in_cidr(Field::Daddr, cidr).not_in_set(&destination, set);
        outgoing.push(unanswered.update(set, &destination, &[]).log(GROUP));
    }

    table.set_chain("prerouting", Chain::filter(Hook::Prerouting, priority::FILTER, incoming));
    table.set_chain("postrouting", Chain::filter(Hook::Postrouting, priority::FILTER, outgoing));
    table
}
