//! Prepares the host's network for the cluster's datapath.

use cluster_network::{ClusterNetwork, Datapath, node::HOST_LINK};
use component_base::Tasks;
use nix::net::if_::if_nametoindex;
use tokio::sync::watch;

use super::{Context, service_cidrs};

/// Whether the cluster uses the kernel datapath and this host has none, as after a boot. It then has no Pods either.
pub fn lacks_kernel_datapath(network: ClusterNetwork) -> bool {
    network.datapath() == Datapath::Kernel && if_nametoindex(HOST_LINK) == Err(nix::Error::ENODEV)
}

/// Once this returns, cluster DNS and the service proxy can bind their addresses.
pub async fn start(context: &Context, tasks: &Tasks) -> Result<(), node_network::Error> {
    if context.network.datapath() == Datapath::Userspace {
        make_service_cidr_local(context);
        return Ok(());
    }

    let (sender, added_service_cidrs) = watch::channel(None);
    tasks.spawn("service-cidrs", service_cidrs::watch(context.client.clone(), context.network, sender));

    let config = node_network::Config {
        node_name: context.node_name.clone(),
        node_ip: context.node_ip,
        network: context.network,
        has_external_cni: context.has_external_cni,
        has_cloud_routes: context.has_cloud_routes,
        added_service_cidrs,
        exposed_ports: context.exposed_ports.subscribe(),
        has_input_rules: context.has_input_rules.clone(),
    };
    node_network::start(config, context.watches.nodes.clone(), context.problems.clone(), tasks).await
}

/// The userspace proxy and DNS listen on cluster IPs.
fn make_service_cidr_local(context: &Context) {
    if let Err(error) = cni::userspace::add_local_route(context.network.services.ipv4) {
        tracing::error!(%error, "failed to route the Service CIDR to this node: run as root, or use a --service-cidr in 127.64.0.0/10");
    }
}
