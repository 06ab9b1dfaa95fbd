//! NetworkPolicy enforcement with nftables.
//!
//! ```text
//!   API watches ─────────┐
//!                        ├─► enforcer ─► cluster (cached objects) ─► ruleset ─► kernel
//!   kubelet ─► Handle ───┘
//! ```
//!
//! Each node filters the traffic of its own Pods, after DNAT and before SNAT. While the cluster has no NetworkPolicy, there is no
//! table, and only policies are watched. The table outlives the agent, and the next agent replaces it atomically once it has listed
//! all objects.

mod cluster;
mod consistent_read;
mod enforcer;
mod handle;
mod ingress_proxy;
mod pod;
mod pod_index;
mod policy;
mod policy_index;
mod ruleset;
#[cfg(test)]
mod tests;
mod unenforced;
mod watch;

use std::{net::IpAddr, sync::Arc};

use api_client::SharedWatch;
use cluster_network::Problems;
use component_base::Tasks;
use k8s_openapi::api::core::v1::Node;

pub use handle::Handle;
pub use ingress_proxy::{BackendPod, IngressPolicy, IngressProxy};
pub use unenforced::report_unenforced;

/// The name of the nftables table, in the `inet` family.
pub const TABLE: &str = "coracle-policy";

/// The configuration of [`start`].
#[derive(Clone)]
pub struct Config {
    /// The node's API client, which may respond from the offline cache.
    pub client: kube::Client,
    /// The watch of all Nodes, for the IPs of their ingress proxies.
    pub nodes: SharedWatch<Node>,
    /// Whether the node still runs from its offline cache, so that waiting for a server would be in vain.
    pub is_offline: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The name of this node.
    pub node_name: String,
    /// The cluster IP of cluster DNS.
    pub dns_ip: IpAddr,
    /// Whether a CNI plugin or an external runtime creates the Pods' links, whose traffic may then bypass the host's hooks.
    pub has_external_network: bool,
    /// Receives whether the cluster has a NetworkPolicy, once that is known.
    pub has_policies: tokio::sync::watch::Sender<bool>,
    /// Receives failures to enforce policies.
    pub problems: Problems,
}

/// The reason why a new Pod's policies are not in force.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A server rejected the consistent read.
    #[error("failed to list NetworkPolicies: {0}")]
    Read(#[source] Arc<kube::Error>),
    /// A watch has not delivered its first list, or lags behind.
    #[error(
        "timed out waiting for NetworkPolicies, Pods, Namespaces and Nodes from the API server or the offline cache"
    )]
    NotSynced,
    /// The kernel rejected the table.
    #[error("failed to apply network policies: {0}")]
    Commit(#[source] Arc<nftables::Error>),
    /// The connections of an earlier Pod with the same IP could not be deleted.
    #[error(transparent)]
    Conntrack(Arc<nftables::Error>),
    /// The enforcer has stopped.
    #[error("the agent is stopping")]
    Stopped,
}

/// Starts enforcing policies in the current network namespace.
pub fn start(config: Config, tasks: &Tasks) -> Handle {
    let (inputs, receiver) = futures::channel::mpsc::unbounded();
    let handle = Handle::new(&config, inputs);
    tasks.spawn("network-policy", enforcer::Enforcer::new(config).run(receiver));
    handle
}
