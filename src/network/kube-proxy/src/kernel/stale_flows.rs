//! Deletes the conntrack entries of flows that do not lead to a serving endpoint.
//!
//! A UDP client keeps its entry alive by sending. A TCP client notices a removed endpoint and reconnects, unless its
//! node is unreachable. Without the entry, the client's next retransmission goes to another endpoint, which accepts a
//! SYN and resets an established connection.
//!
//! The scan runs in a task of its own, so that a large conntrack table does not delay commits.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};

use cluster_network::{Problem, ProblemKind, Problems};
use component_base::tasks::supervised;
use nftables::conntrack::{self, Flow};
use node_peers::{Outage, Outages};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    model::{FrontendKey, Protocol},
    proxy::RETRY_INTERVAL,
};

const PROBLEM: &str = "kube-proxy/conntrack";

/// The sorted endpoints that the flows of each frontend may have. The list of a removed frontend is empty.
pub type ServingEndpoints = BTreeMap<FrontendKey, Arc<[SocketAddr]>>;

pub fn can_have_stale_flows(key: FrontendKey, outages: &Outages) -> bool {
    let is_translated = !key.address.ip().is_loopback();
    is_translated && (key.protocol == Protocol::Udp || key.protocol == Protocol::Tcp && !outages.is_empty())
}

pub struct FlowCleaner {
    requests: mpsc::UnboundedSender<(ServingEndpoints, Outages)>,
    _task: AbortOnDropHandle<()>,
}

impl FlowCleaner {
    pub fn spawn(problems: Problems) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        Self {
            requests,
            _task: AbortOnDropHandle::new(tokio::spawn(supervised("stale-flows", run(receiver, problems)))),
        }
    }

    /// Queues a check of the flows of these frontends. Their rules must be committed, or the stale entries would come
    /// back.
    pub fn check(&self, frontends: ServingEndpoints, outages: Outages) {
        if !frontends.is_empty() {
            // The task outlives the sender.
            let _ = self.requests.send((frontends, outages));
        }
    }
}

async fn run(mut requests: mpsc::UnboundedReceiver<(ServingEndpoints, Outages)>, problems: Problems) {
    while let Some((mut frontends, mut outages)) = requests.recv().await {
        loop {
            while let Ok((newer, newer_outages)) = requests.try_recv() {
                frontends.extend(newer);
                outages = newer_outages;
            }

            let batch = frontends.clone();
            let outages = outages.clone();
            let result = spawn_blocking(move || delete_stale_flows(&batch, &outages)).await;
            let Err(error) = result.unwrap_or_else(|error| Err(error.into())) else { break };

            let message = format!("clients may keep sending to removed endpoints: {error}");
            let kind = ProblemKind::NetworkDegraded;
            problems.set(PROBLEM, Problem { kind, reason: "ConntrackCleanupFailed", message, object: None });
            sleep(RETRY_INTERVAL).await;
        }
        problems.clear(PROBLEM);
    }
}

fn delete_stale_flows(frontends: &ServingEndpoints, outages: &Outages) -> io::Result<()> {
    let node_ips = cni::host_ports::node_ips()?;
    let is_stale = |protocol, flow: &Flow| {
        let key = FrontendKey { protocol, address: flow.original.destination };
        let node_port = || frontends.get(&key.to_wildcard()).filter(|_| node_ips.contains(&key.address.ip()));
        frontends.get(&key).or_else(node_port).is_some_and(|serving| serving.binary_search(&flow.reply.source).is_err())
    };

    let is_cut_off = |flow: &Flow| {
        let stage = if flow.has_reply { Outage::Lost } else { Outage::Unreachable };
        outages.of(flow.reply.source.ip()) >= Some(stage) && is_stale(Protocol::Tcp, flow)
    };

    let mut deleted = 0;
    if !outages.is_empty() {
        deleted += conntrack::delete_flows(Protocol::Tcp, is_cut_off).map_err(io::Error::other)?;
    }
    deleted +=
        conntrack::delete_flows(Protocol::Udp, |flow| is_stale(Protocol::Udp, flow)).map_err(io::Error::other)?;
    tracing::debug!(deleted, "deleted stale flows");
    Ok(())
}
