//! The node's heartbeat Lease.

use std::time::Duration;

use api_client::node_liveness::LEASE_NAMESPACE;
use component_base::SharedClock;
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

const DURATION_SECONDS: i32 = 40;
/// A quarter of the lease duration, as upstream. [`api_client::node_liveness`] relies on it.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Renews the node's Lease until the task is cancelled.
pub(super) async fn renew_forever(client: Client, clock: SharedClock, node_name: String) {
    let (api, nodes) = (Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE), Api::<Node>::all(client));
    loop {
        let now = MicroTime(clock.now());
        let renewal = json!({"spec": {
            "holderIdentity": node_name, "leaseDurationSeconds": DURATION_SECONDS, "renewTime": now}});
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

        let delay = match renewed {
            Ok(_) => RENEW_INTERVAL,
            Err(error) => {
                tracing::warn!(%error, "failed to renew node lease");
                RETRY_DELAY
            }
        };
        tokio::time::sleep(delay).await;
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
