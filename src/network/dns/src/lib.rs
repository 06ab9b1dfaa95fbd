//! Cluster DNS, with the behaviour of CoreDNS in its default Kubernetes configuration.
//!
//! Names in the cluster domain follow the Kubernetes DNS-Based Service Discovery specification (`zone`), and nodes resolve by
//! name. All other queries are forwarded to the DNS servers in the host's `resolv.conf` (`forwarder`) and cached.

#![forbid(unsafe_code)]

mod cache;
mod forwarder;
mod index;
mod resolv_conf;
mod resolver;
mod server;
#[cfg(test)]
mod tests;
mod wire;
mod zone;

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use api_client::ClusterWatches;
use component_base::{SharedEntropy, Tasks};

use crate::{forwarder::Forwarder, index::SharedIndex, resolver::Resolver, zone::Zone};
pub use crate::{
    resolv_conf::ResolvConf,
    server::Server,
    zone::{InvalidDomain, NodeLookup},
};

/// The configuration of one node's DNS server.
pub struct Config {
    /// The source of Services and EndpointSlices.
    pub watches: ClusterWatches,
    /// The cluster domain, usually `cluster.local`.
    pub domain: String,
    /// The IP to which clients send their queries. It is never used as an upstream server, even if the host names it.
    pub cluster_ip: IpAddr,
    /// Resolves the names of nodes.
    pub node_ips: NodeLookup,
    /// The host's `resolv.conf`.
    pub resolv_conf: PathBuf,
    /// The source of the IDs of forwarded queries.
    pub entropy: SharedEntropy,
}

/// Starts the watches, and returns a server that has no sockets yet.
///
/// # Errors
/// Fails if the cluster domain is invalid.
pub fn start(config: Config, tasks: &Tasks) -> Result<Server, InvalidDomain> {
    let index = Arc::new(SharedIndex::default());
    let zone = Zone::new(&config.domain, index.clone(), config.node_ips)?;
    tasks.spawn("dns-watches", index.watch(config.watches));

    let upstreams = move || {
        let servers = ResolvConf::read(&config.resolv_conf).nameservers.into_iter();
        servers.filter(|server| server.ip() != config.cluster_ip).collect()
    };
    Ok(Server::new(Resolver::new(zone, Forwarder::new(upstreams, config.entropy))))
}
