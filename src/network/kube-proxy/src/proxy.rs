//! The reconcile loop: applies watch events to the model, and the model's changes to the backend.

use std::{future::pending, io::ErrorKind, mem, sync::Arc, time::Duration};

use api_client::Delta;
use cluster_network::Datapath;
use futures::{Stream, StreamExt};
use node_peers::Outages;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};

use crate::{
    Config,
    activations::Activations,
    connections::{Counter, FrontendQuery},
    host_ports::HostPorts,
    kernel::KernelBackend,
    listeners::Listeners,
    metrics::ProxyMetrics,
    model::{Frontend, FrontendKind, LocalNode, Model, ServiceEntry, SliceEntry},
    nodes::{HostNode, Nodes},
    relay::Relay,
};

/// The interval between retries of a failed bind or commit.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The limit of queued events that share one commit.
const BATCH_EVENTS_MAX: usize = 256;
const QUERY_QUEUE_CAPACITY: usize = 16;

pub enum WatchEvent {
    Service(Delta<ServiceEntry>),
    Slice(Delta<SliceEntry>),
    Node(Delta<HostNode>),
    Outages(Outages),
}

pub struct Proxy {
    model: Model,
    nodes: Nodes,
    listeners: Listeners,
    host_ports: HostPorts,
    activations: Activations,
    queries: mpsc::Receiver<FrontendQuery>,
    /// `None` in the userspace datapath.
    kernel: Option<KernelBackend>,
    metrics: ProxyMetrics,
}

impl Proxy {
    pub fn new(config: &Config) -> Self {
        let datapath = config.network.datapath();
        let node = LocalNode {
            name: config.node_name.clone(),
            ip: config.node_ip,
            reported_ip: None,
            external_ips: config.external_ips.clone(),
            zone: None,
            datapath,
            outages: Outages::default(),
        };
        let relay = Relay::new(config);
        let (query_sender, queries) = mpsc::channel(QUERY_QUEUE_CAPACITY);
        config.traffic.set_counter(Arc::new(Counter::new(datapath, query_sender)));

        Self {
            model: Model::new(node, &config.node_local),
            nodes: Nodes::default(),
            listeners: Listeners::new(datapath, config.node_ip, relay.clone()),
            host_ports: HostPorts::new(config),
            activations: Activations::new(config.traffic.clone()),
            queries,
            kernel: (datapath == Datapath::Kernel).then(|| KernelBackend::new(config, relay)),
            metrics: ProxyMetrics::new(&config.metrics),
        }
    }

    pub fn metrics(&self) -> &ProxyMetrics {
        &self.metrics
    }

    /// Runs until `events` ends. The sockets close then, but the nftables table stays.
    pub async fn run(mut self, events: impl Stream<Item = WatchEvent> + Unpin) {
        let mut batches = events.ready_chunks(BATCH_EVENTS_MAX);
        let mut retry = tokio::time::interval(RETRY_INTERVAL);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let needs_retry = self.needs_retry();
            tokio::select! {
                batch = batches.next() => match batch {
                    Some(batch) => batch.into_iter().for_each(|event| self.apply(event)),
                    None => return,
                },
                _ = retry.tick(), if needs_retry => self.listeners.retry().await,
                () = kernel_outdated(&mut self.kernel) => {}
                service = self.activations.expired_drain() => self.model.expire_drain(service),
                Some(query) = self.queries.recv() => {
                    self.respond(query);
                    continue;
                }
            }
            self.sync().await;
        }
    }

    pub fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Service(delta) => self.model.apply_service(delta),
            WatchEvent::Slice(delta) => self.model.apply_slice(delta),
            WatchEvent::Node(delta) => {
                self.nodes.apply(delta);
                if let Some(own) = self.nodes.own() {
                    self.model.set_zone(own.zone.clone());
                    self.model.set_reported_ip(own.ip);
                    self.model.set_external_ips(&own.external_ips);
                }
            }
            WatchEvent::Outages(outages) => {
                if let Some(kernel) = &mut self.kernel {
                    kernel.set_outages(outages.clone());
                }
                self.model.set_outages(outages);
            }
        }
    }

    /// Puts the events so far into effect.
    pub async fn sync(&mut self) {
        let started = Instant::now();
        let Some(mut changes) = self.model.take_changes() else { return };
        self.activations.stage(mem::take(&mut changes.activations));
        for (key, frontend) in &changes.frontends {
            self.listeners.update(*key, frontend.as_ref()).await;
        }

        if let Some(kernel) = &mut self.kernel {
            let in_use = self.listeners.failures().filter(|(_, failure)| failure.error.kind() == ErrorKind::AddrInUse);
            kernel.apply(changes, in_use.map(|(frontend, _)| frontend.key).collect());
            kernel.commit(self.activations.has_enabled()).await;
            self.listeners.set_healthy(kernel.is_committed());
        }
        self.activations.publish(self.kernel.as_ref().is_none_or(KernelBackend::is_committed));

        let shares_host = self.kernel.is_none() && self.nodes.may_share_host();
        self.host_ports.report(&self.listeners, &self.model, shares_host);
        self.metrics.syncs.observe(started.elapsed().as_secs_f64());
    }

    fn respond(&self, (service, reply): FrontendQuery) {
        let mut frontends = self.model.tcp_frontends(&service);
        // Otherwise the sockets belong to a host process, or to another agent that reports them itself.
        let has_rules = |frontend: &Frontend| self.kernel.is_some() && frontend.kind != FrontendKind::Localhost;
        frontends.retain(|frontend| has_rules(frontend) || self.listeners.is_bound(frontend.key));
        // The query may have been cancelled.
        let _ = reply.send(frontends);
    }

    fn needs_retry(&self) -> bool {
        self.listeners.failures().any(|(_, failure)| failure.error.kind() != ErrorKind::Unsupported)
            || self.host_ports.needs_retry()
            || self.kernel.as_ref().is_some_and(KernelBackend::needs_retry)
    }
}

async fn kernel_outdated(kernel: &mut Option<KernelBackend>) {
    match kernel {
        Some(kernel) => kernel.outdated().await,
        None => pending().await,
    }
}
