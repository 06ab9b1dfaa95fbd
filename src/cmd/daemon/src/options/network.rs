//! The network options of a server.

use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use cli_base::{heading, values};
use cluster_network::{Backend, Datapath, DualStack};

/// The options that are chosen when a cluster is created, and stored.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::NETWORKING)]
pub struct NetworkOptions {
    /// Implementation of Pod IPs and Services. A new cluster defaults to kernel when started as root on a kernel that
    /// supports it, and to userspace otherwise
    #[arg(long, env = "CORACLE_DATAPATH", value_name = "DATAPATH", value_parser = datapath())]
    datapath: Option<Datapath>,
    /// Transport between nodes in the kernel datapath: auto (the default: direct routes or VXLAN, unencrypted), vxlan
    /// or tls
    #[arg(long, env = "CORACLE_NETWORK_BACKEND", value_name = "BACKEND")]
    network_backend: Option<Backend>,
    /// CIDR for Pod IPs; for dual-stack, IPV4,IPV6. A new cluster defaults to 10.32.0.0/12 or another unused private
    /// CIDR, and to 127.64.0.0/12 in the userspace datapath
    #[arg(long, env = "CORACLE_CLUSTER_CIDR", value_name = "CIDR", value_parser = ::server::parse_cluster_cidr)]
    cluster_cidr: Option<DualStack>,
    /// CIDR for Service cluster IPs; for dual-stack, IPV4,IPV6. A new cluster defaults to 10.96.0.0/16 or another
    /// unused private CIDR, and to 127.96.0.0/16 in the userspace datapath
    #[arg(long, env = "CORACLE_SERVICE_CIDR", value_name = "CIDR", value_parser = ::server::parse_service_cidr)]
    service_cidr: Option<DualStack>,
    /// DNS domain of the cluster. A new cluster defaults to cluster.local
    #[arg(long, env = "CORACLE_CLUSTER_DOMAIN", value_name = "DOMAIN", value_parser = values::name)]
    cluster_domain: Option<String>,
}

impl From<&NetworkOptions> for ::server::NetworkOptions {
    fn from(options: &NetworkOptions) -> Self {
        Self {
            datapath: options.datapath,
            backend: options.network_backend,
            pods: options.cluster_cidr,
            services: options.service_cidr,
            domain: options.cluster_domain.clone(),
        }
    }
}

fn datapath() -> impl TypedValueParser<Value = Datapath> {
    let names = PossibleValuesParser::new(["kernel", "userspace"]);
    names.map(|name| if name == "kernel" { Datapath::Kernel } else { Datapath::Userspace })
}
