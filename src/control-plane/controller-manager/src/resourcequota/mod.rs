//! The ResourceQuota controller. Recalculates usage where admission cannot, mainly after deletions.
//!
//! Admission charges a new object in the transaction that creates it. This controller reads the quota and then the
//! objects from the API server, bypassing the caches. A charge in between causes a write conflict and a new
//! calculation.

pub mod plan;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use apimachinery::quota_devices::limits_extended_resource;
use component_base::SharedClock;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, Service};
use kube::{Client, Resource, ResourceExt, api::ListParams, core::Request};
use serde_json::Value;

use crate::{
    framework::{
        Context, Key, List, ListFormat, Outcome, Queue, SyncError, ignore_not_found, list_each, spawn_workers,
    },
    inventory::{Inventory, InventoryEvent},
    pods,
};

const NAME: &str = "resourcequota-controller";
/// Delay before recalculating after `status.hard` changes. Admission enforces the limits in the status, so objects
/// created before it saw them were not charged.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// The default `--resource-quota-sync-period` of kube-controller-manager.
const RESYNC_PERIOD: Duration = Duration::from_secs(300);

struct Controller {
    client: Client,
    inventory: Inventory,
    clock: SharedClock,
}

/// Starts the ResourceQuota controller.
pub fn start(context: &Context, inventory: &Inventory) {
    let (client, _) = context.client_and_recorder(NAME);
    let quotas = context.informers.of::<ResourceQuota>();
    let queue: Queue<Key> = Queue::new(context.clock.clone());
    let quota_queue = queue.clone();
    quotas.on_change(move |change| {
        let hard = |quota: &ResourceQuota| quota.spec.as_ref().and_then(|spec| spec.hard.clone());
        if let Some(new) = &change.new
            && change.old.as_ref().is_none_or(|old| hard(old) != hard(new))
        {
            quota_queue.add(Key::of(&**new));
        }
    });

    let quota_cache = quotas.clone();
    let usage_queue = queue.clone();
    let enqueue_quotas = move |namespace: &str, is_affected: &dyn Fn(&str) -> bool| {
        for quota in quota_cache.in_namespace(namespace) {
            let limits = quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten());
            if limits.into_iter().any(|(limit, _)| is_affected(limit)) {
                usage_queue.add(Key::of(&*quota));
            }
        }
    };
    let on_delete = enqueue_quotas.clone();
    inventory.on_change(move |event| {
        if let InventoryEvent::Deleted(resource, meta) = event {
            let affected = (resource.group.as_str(), resource.plural.as_str());
            on_delete(&meta.namespace, &|limit| {
                plan::resource_of(limit) == Some(affected)
                    || (affected == plan::CLAIMS && limits_extended_resource(limit))
            });
        }
    });

    let on_pod_change = enqueue_quotas.clone();
    context.informers.of::<Pod>().on_change(move |change| {
        // A resize changes a Pod's usage, and a finished Pod uses nothing.
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && (pods::is_finished(old) != pods::is_finished(new) || old.metadata.generation != new.metadata.generation)
        {
            let affected = |limit: &str| plan::resource_of(limit) == Some(("", "pods"));
            on_pod_change(&new.namespace().unwrap_or_default(), &affected);
        }
    });

    let on_claim_change = enqueue_quotas.clone();
    context.informers.of::<PersistentVolumeClaim>().on_change(move |change| {
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && is_claim_usage_changed(old, new)
        {
            let affected = |limit: &str| plan::resource_of(limit) == Some(("", "persistentvolumeclaims"));
            on_claim_change(&new.namespace().unwrap_or_default(), &affected);
        }
    });

    context.informers.of::<Service>().on_change(move |change| {
        let quota_fields =
            |service: &Service| service.spec.as_ref().map(|spec| (spec.type_.clone(), spec.ports.clone()));
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && quota_fields(old) != quota_fields(new)
        {
            enqueue_quotas(&new.namespace().unwrap_or_default(), &|limit| {
                plan::resource_of(limit) == Some(("", "services"))
            });
        }
    });

    let controller = Arc::new(Controller { client, inventory: inventory.clone(), clock: context.clock.clone() });
    spawn_workers(context, NAME, 2, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

/// Returns whether an update changes a PVC's allocated storage or the VolumeAttributesClass scopes that it is in.
fn is_claim_usage_changed(old: &PersistentVolumeClaim, new: &PersistentVolumeClaim) -> bool {
    let [old, new] = [old, new].map(|claim| {
        let status = claim.status.as_ref();
        (
            claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_ref()),
            status.and_then(|status| status.current_volume_attributes_class_name.as_ref()),
            status.and_then(|status| status.modify_volume_status.as_ref()),
            status.and_then(|status| status.allocated_resources.as_ref()),
        )
    });
    old != new
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let quotas = Request::new(ResourceQuota::url_path(&(), Some(&key.namespace)));
        // The controller's RBAC role allows `list` but not `get`.
        let by_name = kube::api::ListParams::default().fields(&format!("metadata.name={}", key.name));
        let listed: List<Value> =
            api_client::request(&self.client, quotas.list(&by_name).map_err(kube::Error::BuildRequest)?).await?;
        let Some(mut quota) = listed.items.into_iter().next() else { return Ok(Outcome::Done) };
        let hard = quota.pointer("/spec/hard").and_then(Value::as_object);
        let limits: Vec<String> = hard.into_iter().flatten().map(|(limit, _)| limit.clone()).collect();
        let mut objects = BTreeMap::new();
        let has_extended = limits.iter().any(|limit| limits_extended_resource(limit));
        let devices = [plan::CLAIMS, plan::DEVICE_CLASSES].into_iter().filter(|_| has_extended);
        for (group, plural) in limits.iter().filter_map(|limit| plan::resource_of(limit)).chain(devices) {
            if let Entry::Vacant(entry) = objects.entry((group.to_owned(), plural.to_owned())) {
                entry.insert(self.list(group, plural, &key.namespace).await?);
            }
        }

        let Some(status) = plan::plan(&quota, &objects, self.clock.now()) else {
            return Ok(Outcome::RequeueAfter(RESYNC_PERIOD));
        };
        let enforced = quota.pointer("/status/hard") == status.get("hard");
        quota["status"] = status;
        let body = serde_json::to_vec(&quota).map_err(kube::Error::SerdeError)?;
        let request = quotas.replace_subresource("status", &key.name, &Default::default(), body);
        ignore_not_found(self.client.request::<Value>(request.map_err(kube::Error::BuildRequest)?).await)?;
        Ok(Outcome::RequeueAfter(if enforced { RESYNC_PERIOD } else { RECHECK_DELAY }))
    }

    /// Lists a resource in a namespace. Fetches full objects only if their usage depends on more than their count.
    async fn list(&self, group: &str, plural: &str, namespace: &str) -> Result<Vec<Value>, SyncError> {
        let discovery = self.inventory.discovered().await;
        let resource =
            discovery.resources.values().find(|resource| resource.group == group && resource.plural == plural);
        let Some(resource) = resource else { return Ok(Vec::new()) };
        let format = if plan::needs_full_objects(group, plural) { ListFormat::Full } else { ListFormat::Metadata };
        let request = Request::new(resource.path(namespace));
        let mut objects = Vec::new();
        list_each(&self.client, &request, format, ListParams::default(), |object: Value| objects.push(object)).await?;
        Ok(objects)
    }
}
