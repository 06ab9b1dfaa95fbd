//! The settings for the failure of a server or a node.

pub mod holder;
pub mod workloads;

use std::{net::IpAddr, time::Duration};

use admission::DefaultTolerationSeconds;
use api_client::node_liveness::{FAST_FAILOVER_ANNOTATION, LEASE_NAMESPACE};
use component_base::Backoff;
use controller_manager::NodeGracePeriods;
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::json;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// The failover settings, which should be the same on all servers.
#[derive(Clone, Copy, Default)]
pub struct FailoverConfig {
    /// The IP that one host of the servers' segment holds, normally the Raft leader.
    pub virtual_ip: Option<IpAddr>,
    /// Overwrites the cluster-wide setting. `None` keeps it, or enables fast failover in a new cluster.
    pub fast_failover: Option<bool>,
    /// The timeouts of the node lifecycle controller.
    pub node_grace_periods: NodeGracePeriods,
    /// The tolerations that admission adds to Pods.
    pub default_toleration_seconds: DefaultTolerationSeconds,
}

/// Stores the cluster-wide setting, and retries until that succeeds.
pub async fn set_fast_failover(client: Client, is_enabled: bool) {
    let namespaces = Api::<Namespace>::all(client);
    let patch = Patch::Merge(json!({"metadata": {"annotations": {FAST_FAILOVER_ANNOTATION: is_enabled.to_string()}}}));
    let params = PatchParams::default();
    let on_error = |error| tracing::warn!(%error, "failed to store the fast failover setting; retrying");
    RETRY_BACKOFF.retry(|| namespaces.patch(LEASE_NAMESPACE, &params, &patch), on_error).await;
}
