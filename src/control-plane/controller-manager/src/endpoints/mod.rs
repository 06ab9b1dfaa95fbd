//! The Endpoints controller. Maintains the Endpoints of each Service that has a selector.

pub mod plan;
pub(crate) mod selection;

use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Pod, Service};
use kube::ResourceExt;

use self::plan::Action;
use crate::framework::{
    CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_not_found,
    is_terminating_namespace, spawn_workers,
};

const NAME: &str = "endpoint-controller";
/// See [`Queue::cool_down`]. Each write replaces up to 1,000 addresses, and the built-in proxy does not read them.
const COOLDOWN_PER_POD: Duration = Duration::from_millis(1);

struct Controller {
    services: Informer<Service>,
    pods: Informer<Pod>,
    endpoints: CachedApi<Endpoints>,
    recorder: Recorder,
    queue: Queue<Key>,
}

/// Starts the Endpoints controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let services = context.informers.of::<Service>();
    let pods = context.informers.of::<Pod>();
    let endpoints = context.informers.of::<Endpoints>();
    let queue = Queue::new(context.clock.clone());
    services.enqueue_changes(&queue);
    enqueue_on_pod_change(&pods, &services, &queue);

    let endpoints_queue = queue.clone();
    endpoints.on_change(move |change| {
        if change.new.is_none() {
            endpoints_queue.add(Key::of(&**change.object()));
        }
    });

    // Enqueue all Endpoints once, to clean up after Services that were deleted while the controller was not running.
    let startup_queue = queue.clone();
    let informers = context.informers.clone();
    let endpoints_cache = endpoints.clone();
    context.tasks.spawn(NAME, async move {
        informers.synced().await;
        let is_leader_lock = |endpoints: &Endpoints| endpoints.annotations().contains_key(plan::LEADER);
        endpoints_cache
            .list()
            .iter()
            .filter(|endpoints| !is_leader_lock(endpoints))
            .for_each(|endpoints| startup_queue.add(Key::of(&**endpoints)));
    });

    let endpoints = CachedApi::new(client, endpoints, context.clock.clone());
    let controller = std::sync::Arc::new(Controller { services, pods, endpoints, recorder, queue: queue.clone() });
    spawn_workers(context, NAME, 5, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

/// Enqueues the Services that select a Pod, before or after a change that affects its endpoints.
pub(crate) fn enqueue_on_pod_change(pods: &Informer<Pod>, services: &Informer<Service>, queue: &Queue<Key>) {
    selection::add_indexes(pods, services);
    let services = services.clone();
    let queue = queue.clone();
    pods.on_change(move |Change { old, new }| {
        if let (Some(old), Some(new)) = (old, new)
            && plan::has_same_endpoint(old, new)
        {
            return;
        }

        // A Pod without an IP has no endpoint.
        for pod in old.iter().chain(new).filter(|pod| plan::addresses(pod).next().is_some()) {
            selection::services_of(pod, &services).for_each(|service| queue.add(Key::of(&*service)));
        }
    });
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let current = self.endpoints.cache().get(key);
        let Some(service) = self.services.get(key) else {
            // Endpoints are deleted with their Service, even if this controller did not create them.
            if let Some(current) = current {
                self.endpoints.delete(&*current).await?;
            }
            return Ok(Outcome::Done);
        };
        if !plan::is_managed(&service) {
            return Ok(Outcome::Done);
        }

        let pods = selection::pods_of(&service, &self.pods);
        self.queue.cool_down(key, pods.len(), COOLDOWN_PER_POD);

        let action = plan::plan(&service, pods.iter().map(|pod| &**pod), current.as_deref());
        let (result, reason, message) = match &action {
            None => return Ok(Outcome::Done),
            Some(Action::Create(endpoints)) => {
                let result = self.endpoints.create(&key.namespace, endpoints).await;
                (result, "FailedToCreateEndpoint", format!("Failed to create endpoint for service {key}"))
            }
            Some(Action::Update(endpoints)) => {
                let result = self.endpoints.replace(endpoints).await;
                (result, "FailedToUpdateEndpoint", format!("Failed to update endpoint {key}"))
            }
        };

        match result {
            Ok(_) => Ok(Outcome::Done),
            Err(error) if is_not_found(&error) || is_terminating_namespace(&error) => Ok(Outcome::Done),
            Err(error) => {
                if let Some(Action::Create(endpoints) | Action::Update(endpoints)) = &action {
                    self.recorder.warning(endpoints, reason, format!("{message}: {error}"));
                }
                Err(error.into())
            }
        }
    }
}
