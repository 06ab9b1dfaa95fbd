//! The taint eviction controller. Deletes Pods that do not tolerate a `NoExecute` taint on their node, or whose
//! toleration has expired.

pub mod plan;

use std::{collections::HashMap, sync::Arc, time::Duration};

use component_base::SharedClock;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Node, Pod, PodCondition, Toleration},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::plan::TolerationTime;
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_not_found, spawn_workers,
    },
    nodelifecycle::{BY_NODE, index_by_node},
};

const NAME: &str = "taint-eviction-controller";
/// This controller runs under the node controller's ServiceAccount.
const SERVICE_ACCOUNT: &str = "node-controller";
/// `tolerationSeconds` can be too large to add to an `Instant`.
const REQUEUE_MAX: Duration = Duration::from_secs(24 * 3600);

struct Controller {
    nodes: Informer<Node>,
    pods: CachedApi<Pod>,
    recorder: Recorder,
    clock: SharedClock,
    /// When each Pod's eviction timer started, by UID.
    since: Mutex<HashMap<String, Instant>>,
}

/// Starts the taint eviction controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(SERVICE_ACCOUNT, "taint-eviction-controller");
    let nodes = context.informers.of::<Node>();
    let pods = context.informers.of::<Pod>();
    index_by_node(&pods);
    let queue = Queue::new(context.clock.clone());
    let node_queue = queue.clone();
    let pod_cache = pods.clone();
    nodes.on_change(move |Change { old, new }| {
        let Some(node) = new else { return };
        if old.as_ref().is_none_or(|old| no_execute_taints(old) != no_execute_taints(node)) {
            pod_cache.by_index(BY_NODE, &node.name_any()).iter().for_each(|pod| node_queue.add(Key::of(&**pod)));
        }
    });

    let pod_queue = queue.clone();
    pods.on_change(move |Change { old, new }| {
        if old.as_deref().and_then(relevant_fields) != new.as_deref().and_then(relevant_fields) {
            pod_queue.add(Key::of(&**old.as_ref().or(new.as_ref()).expect("a change has an old or a new object")));
        }
    });

    let controller = Arc::new(Controller {
        nodes,
        pods: CachedApi::new(client, pods, context.clock.clone()),
        recorder,
        clock: context.clock.clone(),
        since: Mutex::default(),
    });
    spawn_workers(context, NAME, 4, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

/// Returns the node and tolerations of a Pod that is bound.
fn relevant_fields(pod: &Pod) -> Option<(&String, Option<&Vec<Toleration>>)> {
    pod.spec.as_ref().and_then(|spec| Some((spec.node_name.as_ref()?, spec.tolerations.as_ref())))
}

fn no_execute_taints(node: &Node) -> Vec<k8s_openapi::api::core::v1::Taint> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == "NoExecute").cloned().collect()
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(pod) = self.pods.cache().get(key).filter(|pod| pod.metadata.deletion_timestamp.is_none()) else {
            return Ok(Outcome::Done);
        };
        let uid = pod.uid().unwrap_or_default();
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
        let Some(node) = self.nodes.get(&Key::new("", node)) else { return Ok(Outcome::Done) };

        let TolerationTime::For(toleration_time) = plan::plan(&pod, &no_execute_taints(&node)) else {
            if self.since.lock().remove(&uid).is_some() {
                self.recorder.normal(&*pod, "TaintManagerEviction", format!("Cancelling deletion of Pod {key}"));
            }
            return Ok(Outcome::Done);
        };

        let since = *self.since.lock().entry(uid.clone()).or_insert_with(Instant::now);
        let remaining = toleration_time.saturating_sub(since.elapsed());
        if !remaining.is_zero() {
            return Ok(Outcome::RequeueAfter(remaining.min(REQUEUE_MAX)));
        }

        self.recorder.normal(&*pod, "TaintManagerEviction", format!("Marking for deletion Pod {key}"));
        let message = "Taint manager: deleting due to NoExecute taint";
        if !mark_disrupted(&self.pods, &pod, "DeletionByTaintManager", message, None, self.clock.now()).await? {
            self.since.lock().remove(&uid);
            return Ok(Outcome::Done);
        }

        self.pods.delete(&*pod).await?;
        self.since.lock().remove(&uid);
        Ok(Outcome::Done)
    }
}

/// Sets a Pod's `DisruptionTarget` condition, and its phase if given. Returns whether the Pod still exists.
pub(crate) async fn mark_disrupted(
    pods: &CachedApi<Pod>,
    pod: &Pod,
    reason: &str,
    message: &str,
    phase: Option<&str>,
    now: Timestamp,
) -> Result<bool, SyncError> {
    let mut conditions = pod.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let mut condition = PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };

    match conditions.iter_mut().find(|other| other.type_ == condition.type_) {
        Some(existing) => {
            if existing.status == condition.status {
                condition.last_transition_time.clone_from(&existing.last_transition_time);
            }
            *existing = condition;
        }
        None => conditions.push(condition),
    }

    let mut patch = json!({
        "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
        "status": {"conditions": conditions},
    });
    if let Some(phase) = phase {
        patch["status"]["phase"] = phase.into();
    }

    match pods.patch_status(&Key::of(pod), &patch).await {
        Err(error) if is_not_found(&error) => Ok(false),
        response => Ok(response.map(|_| true)?),
    }
}
