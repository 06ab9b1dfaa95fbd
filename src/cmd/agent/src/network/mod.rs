//! Starts the node's network components, with the inputs that they share.
//!
//! Their problems are published as Events and Node conditions.

pub mod cluster_dns;
mod conditions;
mod gateway_addresses;
pub mod host;
pub mod ingress;
pub mod ingress_ips;
mod pod_links;
pub mod policy;
mod service_cidrs;
pub mod services;
pub mod teardown;
pub mod tunnel;
pub mod virtual_ip;

use std::{net::IpAddr, sync::Arc};

use api_client::{ClusterWatches, Reflector};
use cluster_network::{ClusterNetwork, Problems, blocks, exposed_ports::ExposedPorts};
use component_base::{SharedClock, SharedEntropy, Tasks};
use event_recorder::{Broadcaster, Source};
use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, runtime::watcher};
use node_client::offline_cache::OfflineCache;
use node_peers::Peers;
use service_traffic::{Registry, demand};
use tokio::sync::watch;

use crate::Config;

/// The inputs of the network components.
#[derive(Clone)]
pub struct Context {
    /// Reads through the offline cache, if there is one.
    pub client: Client,
    /// They use `client`.
    pub watches: ClusterWatches,
    pub node_name: String,
    pub node_ip: IpAddr,
    /// The configured ExternalIPs, if the node serves LoadBalancer Services.
    pub load_balancer_ips: Vec<IpAddr>,
    pub network: ClusterNetwork,
    /// Whether CNI plugins or an external runtime connect the Pods.
    pub has_external_cni: bool,
    /// Whether a cloud provider routes Pod traffic between nodes.
    pub has_cloud_routes: bool,
    /// Written by the Service proxy, and read by the check of the host's firewall.
    pub exposed_ports: watch::Sender<ExposedPorts>,
    /// Whether the host's firewall has input rules. True until that is known.
    pub has_input_rules: watch::Sender<bool>,
    pub problems: Problems,
    /// The node's primary blocks, IPv4 first. Empty until they are assigned.
    pub primary_blocks: watch::Receiver<Vec<IpNet>>,
    /// Whether the node selector of the ingress controller selects this node. True until that is known.
    pub serves_ingress: watch::Receiver<bool>,
    /// Whether the cluster has any NetworkPolicy. True until that is known.
    pub has_policies: watch::Sender<bool>,
    pub traffic: Registry,
    pub peers: Peers,
    pub cluster_domain: String,
    pub clock: SharedClock,
    pub entropy: SharedEntropy,
}

impl Context {
    /// Starts watching the agent's own Node and publishing its network problems.
    pub fn start(config: &Config, client: Client, tasks: &Tasks) -> Self {
        let node = watch::Sender::new(None);
        let primary_blocks = watch::Sender::new(Vec::new());
        let serves_ingress = watch::Sender::new(true);
        let (traffic, demand_signals) = Registry::new();
        let problems = Problems::default();
        let has_external_cni = config.runtime_endpoint.is_some() || config.runtime.network_plugins.is_some();
        let watches = ClusterWatches::start(&client, tasks);
        let peers = node_peers::Config {
            nodes: watches.nodes.clone(),
            node_name: config.identity.node_name().to_owned(),
            network: config.network,
            has_external_cni,
            checks_health: config.peer_health,
            problems: problems.clone(),
        };
        let context = Self {
            client,
            watches,
            node_name: config.identity.node_name().to_owned(),
            node_ip: config.node_ip,
            load_balancer_ips: if config.load_balancer {
                config.kubelet.registration.external_ips.clone()
            } else {
                Vec::new()
            },
            network: config.network,
            has_external_cni,
            has_cloud_routes: config.kubelet.registration.has_cloud_routes(),
            exposed_ports: watch::Sender::default(),
            has_input_rules: watch::Sender::new(true),
            problems,
            primary_blocks: primary_blocks.subscribe(),
            serves_ingress: serves_ingress.subscribe(),
            has_policies: watch::Sender::new(true),
            traffic,
            peers: Peers::start(peers, tasks),
            cluster_domain: config.cluster_domain.clone(),
            clock: config.clock.clone(),
            entropy: config.entropy.clone(),
        };

        let (broadcaster, writer) = Broadcaster::new(config.clock.clone());
        let source = Source { component: "coracle-network", host: Some(context.node_name.clone()) };
        let recorder = broadcaster.recorder(context.client.clone(), source);
        tasks.spawn("network-events", writer);
        tasks.spawn("network-problem-events", conditions::record_events(context.clone(), recorder));
        tasks.spawn("network-conditions", conditions::publish(context.clone(), node.subscribe(), config.clock.clone()));
        tasks.spawn("network-node", watch_own_node(context.clone(), node, primary_blocks, serves_ingress));

        let client = config.identity.client();
        let node_name = context.node_name.clone();
        tasks.spawn("demand", demand::record_events(demand_signals, client, node_name, config.clock.clone()));
        context
    }
}

async fn watch_own_node(
    context: Context,
    node: watch::Sender<Option<Arc<Node>>>,
    primary_blocks: watch::Sender<Vec<IpNet>>,
    serves_ingress: watch::Sender<bool>,
) {
    let selector = watcher::Config::default().fields(&format!("metadata.name={}", context.node_name));
    let mut updates = Reflector::objects(Api::<Node>::all(context.client), selector).into_applied();

    while let Some(current) = updates.next().await {
        let blocks = blocks::primary(&current);
        if !blocks.is_empty() && *primary_blocks.borrow() != blocks {
            primary_blocks.send_replace(blocks);
        }

        let is_selected = !current.labels().contains_key(ingress_config::EXCLUDED_NODE_LABEL);
        serves_ingress.send_if_modified(|known| std::mem::replace(known, is_selected) != is_selected);
        node.send_replace(Some(current));
    }
}

/// Erases the virtual hosts from the offline cache whenever the node stops serving them.
pub async fn erase_ingress_keys(cache: Arc<OfflineCache>, mut serves_ingress: watch::Receiver<bool>) {
    while serves_ingress.wait_for(|serves| !serves).await.is_ok() {
        cache.erase_virtual_hosts();
        if serves_ingress.wait_for(|serves| *serves).await.is_err() {
            return;
        }
    }
}
