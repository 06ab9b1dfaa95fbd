//! Starts the Service proxy.

use std::{path::PathBuf, sync::Arc, time::Duration};

use apimachinery::load_balancer::Offer;
use component_base::{Tasks, metrics::Metrics};
use kube_proxy::{Mesh, NodeLocalEndpoint, Protocol};
use tokio::sync::watch;

use super::{Context, cluster_dns};

/// How long the proxy holds a connection for an endpoint that is starting.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);

pub fn start(
    context: &Context,
    dns: cluster_dns::Addresses,
    offer: watch::Sender<Offer>,
    runtime_socket: Option<PathBuf>,
    mesh: Arc<dyn Mesh>,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    let node_local = [(Protocol::Udp, dns.udp), (Protocol::Tcp, dns.tcp)].map(|(protocol, target)| NodeLocalEndpoint {
        protocol,
        service: dns.service,
        target,
    });

    let config = kube_proxy::Config {
        node_name: context.node_name.clone(),
        node_ip: context.node_ip,
        external_ips: context.load_balancer_ips.clone(),
        network: context.network,
        node_local: node_local.into(),
        offer,
        exposed_ports: context.exposed_ports.clone(),
        has_input_rules: context.has_input_rules.subscribe(),
        problems: context.problems.clone(),
        has_policies: context.has_policies.subscribe(),
        runtime_socket,
        mesh: Some(mesh),
        traffic: context.traffic.clone(),
        outages: context.peers.outages(),
        hold_timeout: HOLD_TIMEOUT,
        metrics: metrics.clone(),
    };
    kube_proxy::spawn(&config, &context.client, &context.watches, tasks);
}
