//! Deletes the conntrack entries of UDP flows that do not lead to a serving endpoint.
//!
//! A TCP client notices a lost endpoint and reconnects, but a UDP client keeps its entry alive by sending. The scan runs in a task
//! of its own, so that a large conntrack table does not delay commits.

use std::{
    collections::{BTreeMap, HashSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use cluster_network::{Problem, ProblemKind, Problems};
use nftables::conntrack::{self, Flow};
use nix::ifaddrs::getifaddrs;
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    model::{FrontendKey, Protocol},
    proxy::RETRY_INTERVAL,
};

const PROBLEM: &str = "kube-proxy/conntrack";

/// The sorted endpoints that the flows of each frontend may have. The list of a removed frontend is empty.
pub type ServingEndpoints = BTreeMap<FrontendKey, Arc<[SocketAddr]>>;

pub struct FlowCleaner {
    requests: mpsc::UnboundedSender<ServingEndpoints>,
    _task: AbortOnDropHandle<()>,
}

impl FlowCleaner {
    pub fn spawn(problems: Problems) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        Self { requests, _task: AbortOnDropHandle::new(tokio::spawn(run(receiver, problems))) }
    }

    /// Queues a check of the flows of these frontends. Their rules must be committed, or the stale entries would come back.
    pub fn check(&self, frontends: ServingEndpoints) {
        if !frontends.is_empty() {
            // The task outlives the sender.
            let _ = self.requests.send(frontends);
        }
    }
}

async fn run(mut requests: mpsc::UnboundedReceiver<ServingEndpoints>, problems: Problems) {
    while let Some(mut frontends) = requests.recv().await {
        loop {
            while let Ok(newer) = requests.try_recv() {
                frontends.extend(newer);
            }

            let batch = frontends.clone();
            let result = spawn_blocking(move || delete_stale_flows(&batch)).await;
            let Err(error) = result.unwrap_or_else(|error| Err(error.into())) else { break };

            let message = format!("UDP clients may keep sending to removed endpoints: {error}");
            let kind = ProblemKind::NetworkDegraded;
            problems.set(PROBLEM, Problem { kind, reason: "ConntrackCleanupFailed", message, object: None });
            sleep(RETRY_INTERVAL).await;
        }
        problems.clear(PROBLEM);
    }
}

fn delete_stale_flows(frontends: &ServingEndpoints) -> io::Result<()> {
    let node_ips = node_port_ips()?;
    let is_stale = |flow: &Flow| {
        let key = FrontendKey { protocol: Protocol::Udp, address: flow.original.destination };
        let node_port = || frontends.get(&key.to_wildcard()).filter(|_| node_ips.contains(&key.address.ip()));
        frontends.get(&key).or_else(node_port).is_some_and(|serving| serving.binary_search(&flow.reply.source).is_err())
    };

    let deleted = conntrack::delete_flows(nftables::Protocol::Udp, is_stale).map_err(io::Error::other)?;
    tracing::debug!(deleted, "deleted stale UDP flows");
    Ok(())
}

/// The node's addresses on which DNAT serves node ports.
pub fn node_port_ips() -> io::Result<HashSet<IpAddr>> {
    let ips = getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    });
    Ok(ips.filter(|ip| !ip.is_loopback()).collect())
}
