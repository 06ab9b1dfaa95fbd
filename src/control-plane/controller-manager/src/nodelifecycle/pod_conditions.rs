//! Keeps the conditions of a node's Pods in line with the node.

use std::sync::Arc;

use futures::{StreamExt, stream};
use k8s_openapi::{
    api::core::v1::{Node, Pod, PodCondition},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;
use serde_json::json;

use super::{BY_NODE, Controller, plan};
use crate::{
    framework::{Key, is_not_found},
    pods,
};

/// Index of the [replaced](pods::is_replaced) Pods by `spec.nodeName`.
pub const REPLACED_BY_NODE: &str = "replaced-by-node";
const CONCURRENT_PATCHES: usize = 16;

/// The changes that one Pod needs.
struct Update {
    pod: Arc<Pod>,
    becomes_unready: bool,
    /// The new status and message of [`pods::REPLACED`].
    replaced: Option<(bool, String)>,
}

impl Controller {
    /// Marks the Pods of an unreachable node as not ready, which removes them from Service endpoints, and sets or clears their
    /// [`pods::REPLACED`] condition. Returns whether any Pod needed a change.
    pub(super) async fn sync_pod_conditions(&self, node: &Node) -> kube::Result<bool> {
        let patches = stream::iter(self.pod_updates(node)).map(|update| self.update_pod(update));
        let results: Vec<_> = patches.buffer_unordered(CONCURRENT_PATCHES).collect().await;
        results.into_iter().try_fold(false, |_, result| result.map(|()| true))
    }

    fn pod_updates(&self, node: &Node) -> Vec<Update> {
        let name = node.name_any();
        let recovered = self.recover(node);
        if plan::readiness(node) == "True" {
            let restore = |pod| Update {
                pod,
                becomes_unready: false,
                replaced: Some((false, format!("Node {name} is ready again"))),
            };
            return recovered.into_iter().map(restore).collect();
        }

        let is_unreachable = plan::has_stopped_posting_status(node);
        let cause = self.failover.replacement_cause(node);
        let updates = self.pods.cache().by_index(BY_NODE, &name).into_iter().map(|pod| {
            let becomes_unready =
                is_unreachable && pods::condition(&pod, "Ready").is_some_and(|ready| ready.status != "False");
            let cause = cause
                .filter(|_| pods::is_active(&pod) && !pods::is_replaced(&pod) && self.failover.is_replaceable(&pod));
            let replaced = cause.map(|cause| (true, format!("Starting a replacement, because node {name} {cause}")));
            Update { pod, becomes_unready, replaced }
        });
        updates.filter(|update| update.becomes_unready || update.replaced.is_some()).collect()
    }

    async fn update_pod(&self, update: Update) -> kube::Result<()> {
        let Update { pod, becomes_unready, replaced } = update;
        let now = Some(Time(self.clock.now()));
        let mut conditions = pod.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        if becomes_unready && let Some(ready) = conditions.iter_mut().find(|condition| condition.type_ == "Ready") {
            ready.status = "False".to_owned();
            ready.last_transition_time.clone_from(&now);
        }
        if let Some((is_replaced, message)) = &replaced {
            conditions.retain(|condition| condition.type_ != pods::REPLACED);
            conditions.push(PodCondition {
                type_: pods::REPLACED.to_owned(),
                status: if *is_replaced { "True" } else { "False" }.to_owned(),
                message: Some(message.clone()),
                last_probe_time: if *is_replaced { now.clone() } else { pods::replaced_at(&pod).map(Time) },
                last_transition_time: now,
                ..PodCondition::default()
            });
        }

        let meta = json!({"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version});
        let patch = json!({"metadata": meta, "status": {"conditions": conditions}});
        match self.pods.patch_status(&Key::of(&*pod), &patch).await {
            Err(error) if is_not_found(&error) => return Ok(()),
            response => response?,
        };

        if becomes_unready {
            self.recorder.warning(&*pod, "NodeNotReady", "Node is not ready");
        }
        if let Some((true, message)) = replaced {
            self.recorder.warning(&*pod, "EarlyReplacement", message);
        }
        Ok(())
    }
}
