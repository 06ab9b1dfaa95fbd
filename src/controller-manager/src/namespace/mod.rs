//! The namespace controller. Deletes the contents of terminating namespaces and then removes their finalizer.
//!
//! Pods are deleted first, because the objects that they use should outlive them. If graceful deletion or finalizers
//! delay an object, its deletion event from the inventory requeues the namespace.

mod content;
pub mod plan;

use std::{collections::HashSet, sync::Arc, time::Duration};

use component_base::SharedClock;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Client, ResourceExt, core::Request, discovery::verbs};
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::plan::DeletionResult;
use crate::{
    framework::{Context, Informer, Key, Outcome, Queue, SyncError, is_not_found, spawn_workers},
    inventory::{Inventory, InventoryEvent, Resource},
};

const NAME: &str = "namespace-controller";
/// Recheck interval while content remains, for resources that cannot be watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// See [`Queue::cool_down`].
const COOLDOWN_PER_OBJECT: Duration = Duration::from_micros(200);

struct Controller {
    client: Client,
    namespaces: Informer<Namespace>,
    inventory: Inventory,
    queue: Queue<String>,
    clock: SharedClock,
    /// Namespaces whose content is being deleted.
    terminating: Arc<Mutex<HashSet<String>>>,
}

/// Starts the namespace controller.
pub fn start(context: &Context, inventory: &Inventory) {
    let (client, _) = context.client_and_recorder(NAME);
    let namespaces = context.informers.of::<Namespace>();
    let queue = Queue::new(context.clock.clone());
    let terminating: Arc<Mutex<HashSet<String>>> = Arc::default();
    let (namespace_queue, tracked) = (queue.clone(), terminating.clone());
    namespaces.on_change(move |change| match &change.new {
        Some(namespace) if namespace.metadata.deletion_timestamp.is_some() => namespace_queue.add(namespace.name_any()),
        Some(_) => {}
        None => {
            tracked.lock().remove(&change.object().name_any());
        }
    });

    let (inventory_queue, watched) = (queue.clone(), terminating.clone());
    inventory.on_change(move |change| {
        if let InventoryEvent::Deleted(_, meta) = change
            && !meta.namespace.is_empty()
            && watched.lock().contains(&meta.namespace)
        {
            inventory_queue.add(meta.namespace.clone());
        }
    });

    let (inventory, clock) = (inventory.clone(), context.clock.clone());
    let controller = Arc::new(Controller { client, namespaces, inventory, queue: queue.clone(), clock, terminating });
    spawn_workers(context, NAME, 5, &queue, move |name: String| {
        let controller = controller.clone();
        async move { controller.sync(&name).await }
    });
}

impl Controller {
    async fn sync(&self, name: &str) -> Result<Outcome, SyncError> {
        if self.namespaces.get(&Key::new("", name)).is_none() {
            return Ok(Outcome::Done);
        }

        let path = Request::new("/api/v1/namespaces").get(name, &Default::default());
        let namespace: Value = match self.client.request(path.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if is_not_found(&error) => return Ok(Outcome::Done),
            response => response?,
        };
        let finalizers = namespace.pointer("/spec/finalizers").and_then(Value::as_array);
        if namespace["metadata"]["deletionTimestamp"].is_null() || finalizers.is_none_or(Vec::is_empty) {
            return Ok(Outcome::Done);
        }

        // From now on, every deletion in this namespace requeues it.
        self.terminating.lock().insert(name.to_owned());

        let result = self.delete_content(name).await;
        self.queue.cool_down(&name.to_owned(), result.remaining.values().sum(), COOLDOWN_PER_OBJECT);
        let namespace = self.update_status(namespace, &result).await?;
        if !result.failures.is_empty() {
            return Err(SyncError::Other(result.failures.join(", ")));
        }
        if let Some(error) = result.discovery {
            return Err(SyncError::Other(error));
        }
        if !result.remaining.is_empty() {
            return Ok(Outcome::RequeueAfter(RECHECK_INTERVAL));
        }

        self.finalize(namespace).await?;
        Ok(Outcome::Done)
    }

    /// Deletes the namespace's content and reports what remains.
    async fn delete_content(&self, namespace: &str) -> DeletionResult {
        let discovered = self.inventory.last_discovery();
        let mut result = DeletionResult { discovery: discovered.error, ..DeletionResult::default() };

        let deletable: Vec<_> = discovered
            .resources
            .values()
            .filter(|resource| {
                resource.namespaced && resource.supports(verbs::DELETE) && resource.supports(verbs::LIST)
            })
            .collect();
        if deletable.is_empty() && result.discovery.is_none() {
            result.discovery = Some("no resources have been discovered yet".to_owned());
        }

        let (pods, others): (Vec<_>, Vec<_>) =
            deletable.into_iter().partition(|resource| resource.group.is_empty() && resource.plural == "pods");
        for resources in [pods, others] {
            for resource in resources {
                if let Err(error) = self.delete_resource(resource, namespace, &mut result).await {
                    result.failures.push(error.to_string());
                }
            }
            if !result.remaining.is_empty() {
                break;
            }
        }

        result
    }

    async fn delete_resource(
        &self,
        resource: &Resource,
        namespace: &str,
        result: &mut DeletionResult,
    ) -> Result<(), SyncError> {
        let remaining = content::delete_all(&self.client, &Request::new(resource.path(namespace))).await?;
        if remaining.count == 0 {
            return Ok(());
        }

        result.remaining.insert(format!("{}.{}", resource.plural, resource.group), remaining.count);
        for (finalizer, count) in remaining.finalizers {
            *result.finalizers.entry(finalizer).or_default() += count;
        }

        if !remaining.undeleted.is_empty() {
            let api = format!("{}/{}, Resource={}", resource.group, resource.version, resource.plural);
            return Err(SyncError::Other(format!(
                "unexpected items still remain in namespace: {namespace} for gvr: {api}"
            )));
        }
        Ok(())
    }

    /// Writes the phase and conditions if they have changed.
    async fn update_status(&self, mut namespace: Value, result: &DeletionResult) -> Result<Value, SyncError> {
        let current = namespace.pointer("/status/conditions").and_then(Value::as_array).cloned().unwrap_or_default();
        let conditions = plan::conditions(&current, result, self.clock.now());
        if conditions.is_none() && namespace["status"]["phase"] == "Terminating" {
            return Ok(namespace);
        }
        namespace["status"] = json!({"phase": "Terminating", "conditions": conditions.unwrap_or(current)});
        let name = namespace["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        self.put(&name, "status", &namespace).await.map(|response| response.unwrap_or(namespace))
    }

    /// Removes the `kubernetes` finalizer.
    async fn finalize(&self, mut namespace: Value) -> Result<(), SyncError> {
        if let Some(finalizers) = namespace.pointer_mut("/spec/finalizers").and_then(Value::as_array_mut) {
            finalizers.retain(|finalizer| finalizer != "kubernetes");
        }
        let name = namespace["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        self.put(&name, "finalize", &namespace).await.map(|_| ())
    }

    /// Replaces a subresource. Returns `None` if the namespace no longer exists.
    async fn put(&self, name: &str, subresource: &'static str, namespace: &Value) -> Result<Option<Value>, SyncError> {
        let body = serde_json::to_vec(namespace).map_err(kube::Error::SerdeError)?;
        let request = Request::new("/api/v1/namespaces");
        let request = request.replace_subresource(subresource, name, &Default::default(), body);
        match self.client.request(request.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if is_not_found(&error) => Ok(None),
            response => Ok(Some(response?)),
        }
    }
}
