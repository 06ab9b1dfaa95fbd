//! The node's heartbeat Lease.

use std::{sync::Arc, time::Duration};

use api_client::{
    failure_detection::PeerReport,
    node_liveness::{LEASE_NAMESPACE, LeaseTiming},
};
use component_base::Backoff;
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference},
};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use super::manager::changed;
use crate::{Config, context::Context};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Returns the node's reports for fast failover, if it takes part. The silence of a metered node would count as a failure.
pub(super) fn peer_report(config: &Config) -> Option<watch::Receiver<PeerReport>> {
    config.peer_report.clone().filter(|_| !config.options.metered)
}

/// Renews the node's Lease periodically, and when its [`peer_report`] is updated, until the task is cancelled.
pub(super) async fn renew_forever(context: Arc<Context>) {
    let Config { client, clock, node_name, .. } = &context.config;
    let api = Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE);
    let nodes = Api::<Node>::all(client.clone());
    let mut reports = peer_report(&context.config);
    let timing = if context.config.options.metered { LeaseTiming::METERED } else { LeaseTiming::DEFAULT };
    let mut backoff = RETRY_BACKOFF;
    // The annotation in the Lease, once it is known.
    let mut published = None;

    loop {
        let now = MicroTime(clock.now());
        let mut renewal = json!({"spec": {
            "holderIdentity": node_name, "leaseDurationSeconds": timing.duration_seconds, "renewTime": now}});
        let report = reports.as_mut().map(|reports| reports.borrow_and_update().to_string()).unwrap_or_default();
        if published.as_ref() != Some(&report) {
            let value = Some(report).filter(|report| !report.is_empty());
            renewal["metadata"] = json!({"annotations": {PeerReport::ANNOTATION: value}});
        }

        let renewed = match api.patch(node_name, &PatchParams::default(), &Patch::Merge(&renewal)).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                // Fetch the Node for its current UID. It may have been deleted, along with its Lease, and
                // re-registered.
                let node = nodes.get(node_name).await;
                let lease = |node: Node| Lease {
                    metadata: ObjectMeta {
                        name: Some(node_name.clone()),
                        namespace: Some(LEASE_NAMESPACE.to_owned()),
                        owner_references: owner(&node).map(|owner| vec![owner]),
                        ..Default::default()
                    },
                    spec: Some(LeaseSpec {
                        holder_identity: Some(node_name.clone()),
                        lease_duration_seconds: Some(timing.duration_seconds.into()),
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
                timing.interval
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
