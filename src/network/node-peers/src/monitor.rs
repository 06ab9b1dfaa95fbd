//! Runs a detector for each peer that has been suspected, and publishes the results.

use std::{collections::BTreeMap, net::SocketAddr, ops::ControlFlow, sync::Arc, time::Duration};

use api_client::failure_detection::PeerReport;
use cluster_network::{Backend, ClusterNetwork, Datapath};
use component_base::{Tasks, tasks::supervised};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    NodeInfo, NodeTable, Outage, RESPONSE_TIMEOUT, State,
    detector::Detector,
    probe::{self, PodPath, Response, Target},
};

/// The interval at which a witness checks a peer that keeps responding.
const WITNESS_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between checks of a peer that has never responded.
const FIRST_RESPONSE_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Up to this many nodes, a peer is probed once when it appears or changes. Traffic that starts after the peer has
/// failed, as when the virtual IP moves, can then be diverted too.
const EAGER_NODES_MAX: usize = 32;

pub struct Monitor {
    node_name: String,
    /// Whether peers are reached through the TLS backend. They may then be behind NAT, and share their node IPs.
    is_tunnelled: bool,
    /// Whether the kernel datapath routes to the peers' gateway IPs.
    routes_to_gateways: bool,
    state: Arc<State>,
    peers: Mutex<BTreeMap<String, Peer>>,
    /// Suspicions also come from the ingress proxy's threads.
    runtime: Handle,
    stopping: CancellationToken,
}

struct Peer {
    target: Target,
    suspected: Arc<Notify>,
    finding: Option<Finding>,
    _task: AbortOnDropHandle<Option<()>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Finding {
    outage: Outage,
    /// False if the peer has never responded. The outage is then only reported, by a witness.
    diverts_traffic: bool,
}

impl Monitor {
    pub fn start(
        node_name: String,
        network: ClusterNetwork,
        has_external_cni: bool,
        state: Arc<State>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let monitor = Arc::new(Self {
            node_name,
            is_tunnelled: network.datapath() == Datapath::Kernel && network.backend == Backend::Tls,
            routes_to_gateways: network.datapath() == Datapath::Kernel && !has_external_cni,
            state,
            peers: Mutex::default(),
            runtime: Handle::current(),
            stopping: tasks.stopping(),
        });
        tasks.spawn("peer-monitor", monitor.clone().follow_nodes());
        monitor
    }

    pub fn suspect(self: &Arc<Self>, name: &str) {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(name) {
            return peer.suspected.notify_one();
        }

        let Some(target) = self.nodes().get(name).and_then(|node| self.target(node)) else { return };
        let suspected = Arc::new(Notify::new());
        let checks = supervised("peer-probe", self.clone().check_on_demand(name.to_owned(), target, suspected.clone()));
        let task = self.runtime.spawn(self.stopping.clone().run_until_cancelled_owned(checks));
        peers.insert(name.to_owned(), Peer { target, suspected, finding: None, _task: AbortOnDropHandle::new(task) });
    }

    fn nodes(&self) -> Arc<NodeTable> {
        self.state.nodes.borrow().clone()
    }

    fn target(&self, node: &NodeInfo) -> Option<Target> {
        let kubelet = node.kubelet.filter(|_| node.name != self.node_name)?;
        if self.is_tunnelled {
            // Even a reset has passed through the peer's agent.
            let kubelet = SocketAddr::new(*node.gateway_ips.first()?, kubelet.port());
            return Some(Target { kubelet, pods: PodPath::Other });
        }

        let pods = match node.gateway_ips.first() {
            Some(gateway) if self.routes_to_gateways => PodPath::Kernel(*gateway),
            Some(gateway) if gateway.is_loopback() => PodPath::Agent,
            _ => PodPath::Other,
        };
        (!node.is_on_this_host).then_some(Target { kubelet, pods })
    }

    fn is_witness_of(&self, name: &str) -> bool {
        let nodes = self.nodes();
        let challenge = nodes.get(name).and_then(|node| node.challenge.as_ref());
        challenge.is_some_and(|challenge| challenge.witnesses.contains(&self.node_name))
    }

    /// Responds to challenges, and forgets peers that were deleted or have a new address.
    async fn follow_nodes(self: Arc<Self>) {
        let mut updates = self.state.nodes.subscribe();
        let mut previous = Arc::new(NodeTable::default());
        updates.mark_changed();

        while updates.changed().await.is_ok() {
            let nodes = updates.borrow_and_update().clone();
            self.update(|peers| {
                peers.retain(|name, peer| nodes.get(name).and_then(|node| self.target(node)) == Some(peer.target));
            });

            // In the TLS backend a probe would open a tunnel connection.
            let is_eager = !self.is_tunnelled && nodes.iter().count() <= EAGER_NODES_MAX;
            for node in nodes.iter().filter(|node| previous.get(&node.name) != Some(node)) {
                // A node that returns loses its taints, which changes its relay rank.
                let may_be_back = self.state.report.borrow().0.contains_key(&node.name);
                if node.name == self.node_name && node.challenge.is_some() {
                    self.state.report.send_modify(|_| {});
                } else if is_eager || may_be_back || self.is_witness_of(&node.name) {
                    self.suspect(&node.name);
                }
            }
            previous = nodes;
        }
    }

    async fn check_on_demand(self: Arc<Self>, name: String, target: Target, suspected: Arc<Notify>) {
        let current = Mutex::new(target);
        let verify = async {
            let verified = probe::verify(target).await;
            *current.lock() = verified;
        };
        tokio::join!(verify, self.check_when_suspected(&name, &current, &suspected));
    }

    async fn check_when_suspected(&self, name: &str, target: &Mutex<Target>, suspected: &Notify) {
        let mut detector = Detector::new(|| probe::send(*target.lock()));
        loop {
            self.check(name, &mut detector, suspected).await;
            if detector.was_slow() {
                self.check(name, &mut detector, suspected).await;
            }

            let checked_at = Instant::now();
            sleep(RESPONSE_TIMEOUT).await;
            if self.is_witness_of(name) {
                let _ = timeout(WITNESS_INTERVAL, suspected.notified()).await;
                continue;
            }

            suspected.notified().await;
            let due_at = checked_at + FIRST_RESPONSE_RETRY_DELAY;
            while !detector.has_ever_responded() && Instant::now() < due_at && !self.is_witness_of(name) {
                let _ = timeout_at(due_at, suspected.notified()).await;
            }
        }
    }

    async fn check<F: Future<Output = Response>>(
        &self,
        name: &str,
        detector: &mut Detector<impl FnMut() -> F>,
        wake: &Notify,
    ) {
        let diverts_traffic = detector.has_ever_responded();
        let on_outage = |outage| {
            if diverts_traffic || self.is_witness_of(name) {
                self.set_finding(name, Some(Finding { outage, diverts_traffic }));
            } else if outage == Outage::Lost {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        };

        detector.check(wake, on_outage).await;
        self.set_finding(name, None);
    }

    fn set_finding(&self, name: &str, finding: Option<Finding>) {
        let Some(previous) = self.peers.lock().get(name).map(|peer| peer.finding).filter(|it| *it != finding) else {
            return;
        };
        match (previous, finding) {
            (None, Some(new)) if new.diverts_traffic => tracing::warn!(node = name, "peer is unreachable"),
            (Some(old), None) if old.diverts_traffic => tracing::warn!(node = name, "peer is reachable again"),
            _ => {}
        }

        self.update(|peers| {
            if let Some(peer) = peers.get_mut(name) {
                peer.finding = finding;
            }
        });
    }

    /// Applies `change` and publishes the findings under one lock, so that an older state cannot overwrite a newer one.
    fn update(&self, change: impl FnOnce(&mut BTreeMap<String, Peer>)) {
        let mut peers = self.peers.lock();
        change(&mut peers);

        let nodes = self.nodes();
        let mut report = PeerReport::default();
        let mut cidrs = Vec::new();
        for (node, finding) in peers.iter().filter_map(|(name, peer)| nodes.get(name).zip(peer.finding)) {
            report.0.insert(node.name.clone(), finding.outage);
            if finding.diverts_traffic {
                let blocks = node.blocks.iter().copied().filter(|block| nodes.is_owner(&node.name, block.addr()));
                // The endpoints of `hostNetwork` Pods have the node IP.
                let host = node.kubelet.filter(|_| !self.is_tunnelled).map(|kubelet| IpNet::from(kubelet.ip()));
                cidrs.extend(blocks.chain(host).map(|cidr| (cidr, finding.outage)));
            }
        }

        self.state.set_outages(cidrs.into_iter().collect());
        self.state.report.send_if_modified(|current| std::mem::replace(current, report) != *current);
    }
}
