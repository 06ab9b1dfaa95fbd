//! The PV protection controller. Blocks the deletion of a PersistentVolume while it is bound.

pub mod plan;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;

use crate::framework::{CachedApi, Context, Key, Outcome, Queue, is_not_found, spawn_workers};

const NAME: &str = "pv-protection-controller";
const FINALIZER: &str = "kubernetes.io/pv-protection";

/// Starts the PV protection controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let volumes = context.informers.of::<PersistentVolume>();
    let queue = Queue::new(context.clock.clone());
    let volume_queue = queue.clone();
    volumes.on_change(move |change| volume_queue.add(Key::of(&**change.object())));

    let volumes = CachedApi::new(client, volumes, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let volumes = volumes.clone();
        async move {
            let Some(volume) = volumes.cache().get(&key) else { return Ok(Outcome::Done) };
            let bound = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
            let deleting = volume.metadata.deletion_timestamp.is_some();
            let Some(finalizers) = plan::plan(FINALIZER, volume.finalizers(), deleting, bound) else {
                return Ok(Outcome::Done);
            };
            let mut updated = PersistentVolume::clone(&volume);
            updated.metadata.finalizers = Some(finalizers);
            match volumes.replace(&updated).await {
                Err(error) if !is_not_found(&error) => Err(error.into()),
                _ => Ok(Outcome::Done),
            }
        }
    });
}
