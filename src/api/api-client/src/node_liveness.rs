//! Determines whether a kubelet is running as a Node, without comparing the clocks of different hosts.

use std::time::Duration;

use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::{Api, Client};
use tokio::time::{Instant, sleep};

/// The namespace of the Nodes' Leases.
pub const LEASE_NAMESPACE: &str = "kube-node-lease";
/// The annotation of that Namespace that enables [fast failover](crate::failure_detection) if it is `true`.
pub const FAST_FAILOVER_ANNOTATION: &str = "coracle.dev/fast-failover";
/// The annotation of a Pod that is deleted only because a node has returned. Its kubelet waits for the proxies before it stops it.
pub const MOVED_ANNOTATION: &str = "coracle.dev/moved";
/// The message of the `Ready` condition of a Node that is stopping its Pods, as upstream.
pub const SHUTDOWN_MESSAGE: &str = "node is shutting down";
/// A key of the ConfigMap `kube-public/coracle-cluster`, without which a kubelet of 0.2.0 does not use [`LeaseTiming::METERED`].
pub const METERED_LEASES_KEY: &str = "meteredLeases";
/// How late a renewal may be. A kubelet retries every second.
const RENEWAL_SLACK: Duration = Duration::from_secs(5);
/// A kubelet creates its Lease right after it has registered.
const CREATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The Node authorizer does not allow watching a Lease. A fixed number of reads bounds the traffic on a metered link.
const READS_PER_RENEWAL: u32 = 40;

/// How often a kubelet renews its Lease, and the duration that it states there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTiming {
    /// The time between renewals.
    pub interval: Duration,
    /// The Lease's `leaseDurationSeconds`.
    pub duration_seconds: u16,
}

impl LeaseTiming {
    /// As upstream.
    pub const DEFAULT: Self = Self { interval: Duration::from_secs(10), duration_seconds: 40 };
    /// For a node on a metered link. The duration is also the least grace period of its Node.
    pub const METERED: Self = Self { interval: Duration::from_secs(120), duration_seconds: 300 };

    /// Returns the timing of the kubelet that last renewed `lease`.
    pub fn of(lease: &Lease) -> Self {
        let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds);
        if seconds == Some(i32::from(Self::METERED.duration_seconds)) { Self::METERED } else { Self::DEFAULT }
    }
}

/// A Node whose name a second host wants.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {name:?} is already running on another host ({ip}): give this host a name of its own with --node-name; if its \
    data directory is a copy of that host's, also join with an empty --data-dir"
)]
pub struct NameInUse {
    name: String,
    ip: String,
}

impl NameInUse {
    /// Describes the host that runs as `node`.
    pub fn of(node: &Node) -> Self {
        let name = node.metadata.name.clone().unwrap_or_default();
        Self { name, ip: internal_ips(node).next().unwrap_or("no IP").to_owned() }
    }
}

/// The Node's internal IPs, primary first.
pub fn internal_ips(node: &Node) -> impl Iterator<Item = &str> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter(|address| address.type_ == "InternalIP").map(|address| address.address.as_str())
}

/// Whether the node lifecycle controller has found the Node unreachable, or no kubelet has ever reported on it.
pub fn is_down(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.find(|condition| condition.type_ == "Ready").is_none_or(|ready| ready.status == "Unknown")
}

/// Waits for the next renewal of the Lease of the Node `name`. Returns `false` if it is overdue.
///
/// # Errors
/// Fails if a read does. The kubelet may then have been unable to renew, so nothing is known.
pub async fn wait_for_heartbeat(client: Client, name: &str) -> Result<bool, kube::Error> {
    let leases = Api::<Lease>::namespaced(client, LEASE_NAMESPACE);
    let first = leases.get_opt(name).await?;
    let timing = first.as_ref().map_or(LeaseTiming::DEFAULT, LeaseTiming::of);
    let timeout = if first.is_some() { timing.interval + RENEWAL_SLACK } else { CREATION_TIMEOUT };
    let read_interval = timing.interval / READS_PER_RENEWAL;
    let renew_time = |lease: Option<Lease>| lease?.spec?.renew_time;
    let first = renew_time(first);

    // Only the time between reads counts, because a read may wait for as long as the cluster is unavailable.
    let mut observed = Duration::ZERO;
    while observed < timeout {
        let started = Instant::now();
        sleep(read_interval).await;
        let current = renew_time(leases.get_opt(name).await?);
        if current.is_some() && current != first {
            return Ok(true);
        }
        observed += started.elapsed().min(read_interval * 4);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        future::ready,
        sync::{
            Arc,
            atomic::{AtomicU32, Ordering},
        },
    };

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn metered_lease_is_observed_for_a_whole_interval_with_few_reads() {
        let reads = Arc::new(AtomicU32::new(0));
        let counter = reads.clone();
        let respond = move |_: Request<Body>| {
            counter.fetch_add(1, Ordering::Relaxed);
            let lease = json!({"metadata": {}, "spec": {"leaseDurationSeconds": 300}});
            ready(Ok::<_, Infallible>(Response::new(Body::from(lease.to_string().into_bytes()))))
        };
        let started = tokio::time::Instant::now();

        let is_renewed = wait_for_heartbeat(Client::new(tower::service_fn(respond), "default"), "edge").await.unwrap();

        assert!(!is_renewed);
        assert!(started.elapsed() > LeaseTiming::METERED.interval);
        assert!(reads.load(Ordering::Relaxed) < 50);
    }
}
