//! The PV protection controller. Blocks the deletion of a PersistentVolume while it is bound.

pub mod plan;

use std::fmt::Debug;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Resource, ResourceExt};
use serde::{Serialize, de::DeserializeOwned};

use crate::framework::{CachedApi, Context, Key, Outcome, Queue, SyncError, ignore_not_found, spawn_workers};

const NAME: &str = "pv-protection-controller";
const FINALIZER: &str = "kubernetes.io/pv-protection";

/// Starts the PV protection controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let volumes = context.informers.of::<PersistentVolume>();
    let queue = Queue::new(context.clock.clone());
    volumes.enqueue_changes(&queue);

    let volumes = CachedApi::new(client, volumes, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let volumes = volumes.clone();
        async move {
            let Some(volume) = volumes.cache().get(&key) else { return Ok(Outcome::Done) };
            let bound = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
            sync_finalizer(&volumes, &volume, FINALIZER, bound).await
        }
    });
}

/// Adds `finalizer` to a live object, or removes it from a terminating one that is not in use.
pub(crate) async fn sync_finalizer<K>(
    api: &CachedApi<K>,
    object: &K,
    finalizer: &str,
    in_use: bool,
) -> Result<Outcome, SyncError>
where
    K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let deleting = object.meta().deletion_timestamp.is_some();
    if let Some(finalizers) = plan::plan(finalizer, object.finalizers(), deleting, in_use) {
        let mut updated = object.clone();
        updated.meta_mut().finalizers = Some(finalizers);
        ignore_not_found(api.replace(&updated).await)?;
    }
    Ok(Outcome::Done)
}
