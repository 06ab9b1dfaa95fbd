//! The EndpointSlice controller. Maintains the EndpointSlices of each Service that has a selector.

mod coalescing;
mod hints;
pub mod plan;

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::{
    core::v1::{Node, Pod, Service},
    discovery::v1::EndpointSlice,
};
use kube::ResourceExt;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::{
    coalescing::WriteLimiter,
    hints::{ZoneCapacity, is_topology_aware, worker_cpu, zone_capacity, zone_of},
};
use crate::{
    endpoints::{self, plan::is_managed, selection},
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_conflict, is_not_found,
        is_terminating_namespace, spawn_workers,
    },
    nodelifecycle::{BY_NODE, index_by_node},
};

const NAME: &str = "endpointslice-controller";
/// See [`Queue::cool_down`].
const COOLDOWN_PER_POD: Duration = Duration::from_micros(100);
/// Index of EndpointSlices by their Service's `namespace/name`.
pub(crate) const BY_SERVICE: &str = "service";
/// Index of the topology-aware Services, all under the empty string.
const TOPOLOGY_AWARE: &str = "topology-aware";

struct Controller {
    services: Informer<Service>,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    slices: CachedApi<EndpointSlice>,
    recorder: Recorder,
    queue: Queue<Key>,
    limiter: Mutex<WriteLimiter>,
}

/// Starts the EndpointSlice controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(NAME, "endpoint-slice-controller");
    let services = context.informers.of::<Service>();
    let pods = context.informers.of::<Pod>();
    let nodes = context.informers.of::<Node>();
    let slices = context.informers.of::<EndpointSlice>();
    index_by_service(&slices);
    let queue = Queue::new(context.clock.clone());
    services.enqueue_changes(&queue);
    endpoints::enqueue_on_pod_change(&pods, &services, &queue);
    enqueue_on_slice_change(&slices, plan::CONTROLLER, &queue);
    enqueue_on_node_change(&nodes, &pods, &services, &queue);

    let slices = CachedApi::new(client, slices, context.clock.clone());
    let controller = Arc::new(Controller {
        services,
        pods,
        nodes,
        slices,
        recorder,
        queue: queue.clone(),
        limiter: Mutex::default(),
    });
    spawn_workers(context, NAME, 5, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

/// Adds the [`BY_SERVICE`] index.
pub(crate) fn index_by_service(slices: &Informer<EndpointSlice>) {
    slices.add_index(BY_SERVICE, |slice| service_of(slice).map(|key| key.to_string()).into_iter().collect());
}

/// Returns the key of the Service named in a slice's labels.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<Key> {
    Some(Key::new(slice.namespace()?, slice.labels().get(plan::SERVICE_NAME)?.as_str()))
}

/// Enqueues the Service of any changed slice that is managed by `manager`.
pub(crate) fn enqueue_on_slice_change(slices: &Informer<EndpointSlice>, manager: &'static str, queue: &Queue<Key>) {
    let queue = queue.clone();
    slices.on_change(move |Change { old, new }| {
        for slice in old.iter().chain(new) {
            if slice.labels().get(plan::MANAGED_BY).is_some_and(|by| by == manager)
                && let Some(key) = service_of(slice)
            {
                queue.add(key);
            }
        }
    });
}

/// Enqueues the Services of a node's Pods when it is added, deleted or moved to another zone, and the topology-aware ones when the
/// capacity of a zone changes.
fn enqueue_on_node_change(
    nodes: &Informer<Node>,
    pods: &Informer<Pod>,
    services: &Informer<Service>,
    queue: &Queue<Key>,
) {
    index_by_node(pods);
    selection::add_indexes(pods, services);
    services.add_index(TOPOLOGY_AWARE, |service| is_topology_aware(service).then(String::new).into_iter().collect());

    let pods = pods.clone();
    let services = services.clone();
    let queue = queue.clone();
    nodes.on_change(move |change| {
        let old = change.old.as_deref();
        let new = change.new.as_deref();
        let has_moved = old.map(zone_of) != new.map(zone_of);
        if has_moved {
            for pod in pods.by_index(BY_NODE, &change.object().name_any()) {
                selection::services_of(&pod, &services).for_each(|service| queue.add(Key::of(&*service)));
            }
        }
        if has_moved || old.map(worker_cpu) != new.map(worker_cpu) {
            services.by_index(TOPOLOGY_AWARE, "").iter().for_each(|service| queue.add(Key::of(&**service)));
        }
    });
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        // The garbage collector deletes the slices of a deleted Service.
        let Some(service) = self.services.get(key).filter(|service| is_managed(service)) else {
            self.limiter.lock().remove(key);
            return Ok(Outcome::Done);
        };
        let pods = selection::pods_of(&service, &self.pods);
        self.queue.cool_down(key, pods.len(), COOLDOWN_PER_POD);

        let is_managed_here =
            |slice: &Arc<EndpointSlice>| slice.labels().get(plan::MANAGED_BY).is_some_and(|by| by == plan::CONTROLLER);
        let slices = self.slices.cache().by_index(BY_SERVICE, &key.to_string());
        let slices: Vec<_> = slices.into_iter().filter(is_managed_here).collect();
        let zone = |node: &str| self.nodes.get(&Key::new("", node)).map(|node| zone_of(&node));
        let capacity =
            if is_topology_aware(&service) { zone_capacity(&self.nodes.list()) } else { ZoneCapacity::new() };
        let plan = plan::plan(&service, &pods, &slices, zone, &capacity);
        if plan.is_empty() {
            return Ok(Outcome::Done);
        }

        let now = Instant::now();
        let delay = self.limiter.lock().delay(key, now);
        if let Some(delay) = delay
            && coalescing::can_wait(&service, &slices, &plan)
        {
            return Ok(Outcome::RequeueAfter(delay));
        }

        self.limiter.lock().record_write(key, now);
        match apply(&self.slices, &key.namespace, &plan).await {
            Err(error) if !is_conflict(&error) => {
                let message = format!("Error updating Endpoint Slices for Service {key}: {error}");
                self.recorder.warning(&*service, "FailedToUpdateEndpointSlices", message);
                Err(error.into())
            }
            result => Ok(result.map(|()| Outcome::Done)?),
        }
    }
}

/// Performs the writes of a plan. Stops without an error if the namespace is terminating or deleted.
pub(crate) async fn apply(slices: &CachedApi<EndpointSlice>, namespace: &str, plan: &plan::Plan) -> kube::Result<()> {
    for slice in &plan.create {
        match slices.create(namespace, slice).await {
            Err(error) if is_terminating_namespace(&error) || is_not_found(&error) => return Ok(()),
            result => result?,
        };
    }

    for slice in &plan.update {
        slices.replace(slice).await?;
    }
    for slice in &plan.delete {
        slices.delete(slice).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use component_base::SystemClock;
    use serde_json::{from_value, json};

    use super::*;

    #[tokio::test]
    async fn join_enqueues_only_the_services_that_depend_on_the_node() {
        let nodes = Informer::new();
        let pods = Informer::new();
        let services = Informer::new();
        let queue = Queue::new(Arc::new(SystemClock));
        enqueue_on_node_change(&nodes, &pods, &services, &queue);
        for (name, node, mode) in [("here", "new", ""), ("elsewhere", "old", ""), ("zonal", "old", "Auto")] {
            let metadata = json!({
                "namespace": "n", "name": name, "resourceVersion": "1", "labels": {"app": name},
                "annotations": {"service.kubernetes.io/topology-mode": mode},
            });
            let pod = json!({"metadata": metadata, "spec": {"nodeName": node, "containers": []}});
            let service = json!({"metadata": metadata, "spec": {"selector": {"app": name}}});
            pods.observe_write(from_value::<Pod>(pod).unwrap());
            services.observe_write(from_value::<Service>(service).unwrap());
        }

        nodes.observe_write(from_value::<Node>(json!({"metadata": {"name": "new", "resourceVersion": "1"}})).unwrap());

        assert_eq!(queue.len(), 2);
        assert_eq!(queue.get().await, Key::new("n", "here"));
        assert_eq!(queue.get().await, Key::new("n", "zonal"));
    }
}
