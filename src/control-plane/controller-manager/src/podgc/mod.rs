//! The Pod garbage collector. Deletes Pods that no kubelet will clean up, and terminated Pods beyond a threshold.

pub mod plan;

use std::sync::Arc;

use component_base::SharedClock;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Client, Resource, ResourceExt,
    api::{DeleteParams, Preconditions},
    core::Request,
};
use serde_json::{Value, json};

use self::plan::{Placement, Step};
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, SyncError, is_conflict, is_not_found, spawn_workers,
    },
    missing_nodes::{MissingNodes, NodeState},
    nodelifecycle::{BY_NODE, index_by_node},
    pods,
    tainteviction::mark_disrupted,
};

const NAME: &str = "pod-garbage-collector";

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Work {
    Pod(Key),
    Terminated,
}

struct Collector {
    client: Client,
    nodes: Informer<Node>,
    pods: CachedApi<Pod>,
    clock: SharedClock,
    missing: MissingNodes,
    terminated_threshold: usize,
}

/// Starts the Pod garbage collector.
pub fn start(context: &Context, memory_bytes: Option<u64>) {
    let terminated_threshold = plan::terminated_threshold(memory_bytes);
    let (client, _) = context.client_and_recorder(NAME);
    let nodes = context.informers.of::<Node>();
    let pods = context.informers.of::<Pod>();
    index_by_node(&pods);

    let queue = Queue::new(context.clock.clone());
    let node_queue = queue.clone();
    let pod_index = pods.clone();
    nodes.on_change(move |change| {
        for pod in pod_index.by_index(BY_NODE, &change.object().name_any()) {
            if change.new.is_none() || pods::is_deleting(&pod) {
                node_queue.add(Work::Pod(Key::of(&*pod)));
            }
        }
    });

    let pod_queue = queue.clone();
    let pod_cache = pods.clone();
    pods.on_change(move |Change { old, new }| {
        let Some(pod) = new else { return };
        let relevant_state = |pod: &Pod| (pods::is_deleting(pod), pods::node_name(pod).to_owned());
        if old.as_ref().is_none_or(|old| relevant_state(old) != relevant_state(pod)) {
            pod_queue.add(Work::Pod(Key::of(&**pod)));
        }
        if pods::is_finished(pod) && pod_cache.len() > terminated_threshold {
            pod_queue.add(Work::Terminated);
        }
    });

    let collector = Arc::new(Collector {
        client: client.clone(),
        missing: MissingNodes::new(client.clone()),
        nodes,
        pods: CachedApi::new(client, pods, context.clock.clone()),
        clock: context.clock.clone(),
        terminated_threshold,
    });

    spawn_workers(context, NAME, 1, &queue, move |work| {
        let collector = collector.clone();
        async move {
            match work {
                Work::Pod(key) => collector.sync(&key).await,
                Work::Terminated => collector.delete_excess_terminated().await,
            }
        }
    });
}

impl Collector {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(pod) = self.pods.cache().get(key) else { return Ok(Outcome::Done) };
        let name = pods::node_name(&pod);
        let node = self.nodes.get(&Key::new("", name));
        let placement = match &node {
            _ if name.is_empty() => Placement::Unscheduled,
            None => Placement::Missing,
            Some(node) => Placement::Node(node),
        };

        match plan::plan(&pod, placement) {
            Step::Keep => self.missing.forget(name),
            Step::Remove(disruption) => self.remove(&pod, disruption).await?,
            Step::Quarantine => match self.missing.check(name).await? {
                NodeState::Quarantined(time) => return Ok(Outcome::RequeueAfter(time)),
                NodeState::Exists => {}
                NodeState::Deleted => self.remove(&pod, Some(plan::NODE_DELETED)).await?,
            },
        }

        Ok(Outcome::Done)
    }

    async fn delete_excess_terminated(&self) -> Result<Outcome, SyncError> {
        for pod in plan::excess_terminated(self.pods.cache().list(), self.terminated_threshold) {
            self.remove(&pod, None).await?;
        }
        Ok(Outcome::Done)
    }

    /// Marks an unfinished Pod as failed and force-deletes it.
    async fn remove(&self, pod: &Pod, disruption: Option<(&str, &str)>) -> Result<(), SyncError> {
        let key = Key::of(pod);
        let failed = (!pods::is_finished(pod)).then_some("Failed");
        let exists = match (disruption, failed) {
            (Some((reason, message)), _) => {
                mark_disrupted(&self.pods, pod, reason, message, failed, self.clock.now()).await?
            }
            (None, Some(phase)) => {
                let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"phase": phase}});
                match self.pods.patch_status(&key, &patch).await {
                    Err(error) if is_not_found(&error) => false,
                    response => response.map(|_| true)?,
                }
            }
            (None, None) => true,
        };
        if !exists {
            return Ok(());
        }

        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        let params =
            DeleteParams { grace_period_seconds: Some(0), ..DeleteParams::default() }.preconditions(preconditions);
        let request = Request::new(Pod::url_path(&(), Some(&key.namespace))).delete(&key.name, &params);
        match self.client.request::<Value>(request.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if !is_not_found(&error) && !is_conflict(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }
}
