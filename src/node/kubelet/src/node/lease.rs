//! The node's heartbeat Lease.

use std::time::Duration;

use api_client::{failure_detection::PeerReport, node_liveness::LEASE_NAMESPACE};
use component_base::{Backoff, SharedClock};
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference},
};
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use super::manager::changed;

const DURATION_SECONDS: i32 = 40;
/// A quarter of the lease duration, as upstream. [`api_client::node_liveness`] relies on it.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Renews the node's Lease periodically and when `reports` is notified, until the task is cancelled.
pub(super) async fn renew_forever(
    client: Client,
    clock: SharedClock,
    node_name: String,
    mut reports: Option<watch::Receiver<PeerReport>>,
) {
    let api = Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE);
    let nodes = Api::<Node>::all(client);
    let mut backoff = RETRY_BACKOFF;
    // The annotation in the Lease, once it is known.
    let mut published = None;

    loop {
        let now = MicroTime(clock.now());
        let mut renewal = json!({"spec": {
            "holderIdentity": node_name, "leaseDurationSeconds": DURATION_SECONDS, "renewTime": now}});
        let report = reports.as_mut().map(|reports| reports.borrow_and_update().to_string()).unwrap_or_default();
        if published.as_ref() != Some(&report) {
            let value = Some(report).filter(|report| !report.is_empty());
            renewal["metadata"] = json!({"annotations": {PeerReport::ANNOTATION: value}});
        }

        let renewed = match api.patch(&node_name, &PatchParams::default(), &Patch::Merge(&renewal)).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                // Fetch the Node for its current UID. It may have been deleted, along with its Lease, and
                // re-registered.
                let node = nodes.get(&node_name).await;
                let lease = |node: Node| Lease {
                    metadata: ObjectMeta {
                        name: Some(node_name.clone()),
                        namespace: Some(LEASE_NAMESPACE.to_owned()),
                        owner_references: owner(&node).map(|owner| vec![owner]),
                        ..Default::default()
                    },
                    spec: Some(LeaseSpec {
                        holder_identity: Some(node_name.clone()),
                        lease_duration_seconds: Some(DURATION_SECONDS),
                        renew_time: Some(now),
                        ..Default::default()
                    }),
                };
                async { api.create(&PostParams::default(), &lease(node?)).await }.await
            }
            other => other,
        };

        published = renewed.as_ref().ok().map(|lease| PeerReport::of(lease).to_string());
        let delay = match renewed {
            Ok(_) => {
                backoff.reset();
                RENEW_INTERVAL
            }
            Err(error) => {
                tracing::warn!(%error, "failed to renew node lease");
                backoff.next_delay()
            }
        };
        tokio::select! {
            () = sleep(delay) => {}
            Some(()) = changed(reports.as_mut()) => {}
        }
    }
}

fn owner(node: &Node) -> Option<OwnerReference> {
    Some(OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.metadata.name.clone()?,
        uid: node.metadata.uid.clone()?,
        ..Default::default()
    })
}
