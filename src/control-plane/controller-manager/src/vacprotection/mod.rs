//! The VolumeAttributesClass protection controller. Blocks the deletion of a class while a PV or PVC refers to it.

pub mod plan;

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::VolumeAttributesClass,
};

use crate::{
    framework::{CachedApi, Change, Context, Key, Outcome, Queue, spawn_workers},
    pvprotection,
};

const NAME: &str = "volumeattributesclass-protection-controller";
const FINALIZER: &str = "kubernetes.io/vac-protection";
/// Index of PVCs and PVs by the classes that they refer to.
const BY_CLASS: &str = "volume-attributes-class";

/// Starts the VolumeAttributesClass protection controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let classes = context.informers.of::<VolumeAttributesClass>();
    let claims = context.informers.of::<PersistentVolumeClaim>();
    let volumes = context.informers.of::<PersistentVolume>();
    claims.add_index(BY_CLASS, |claim| plan::classes_of_claim(claim).map(str::to_owned).collect());
    volumes.add_index(BY_CLASS, |volume| plan::classes_of_volume(volume).map(str::to_owned).collect());
    let queue = Queue::new(context.clock.clone());
    classes.enqueue_changes(&queue);

    // A deletion can only be unblocked by dropping a reference, so enqueue the classes of the old object.
    let release_queue = queue.clone();
    claims.on_change(move |Change { old, .. }| {
        old.iter().flat_map(|old| plan::classes_of_claim(old)).for_each(|class| release_queue.add(Key::new("", class)));
    });
    let release_queue = queue.clone();
    volumes.on_change(move |Change { old, .. }| {
        old.iter()
            .flat_map(|old| plan::classes_of_volume(old))
            .for_each(|class| release_queue.add(Key::new("", class)));
    });

    let classes = CachedApi::new(client, classes, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let classes = classes.clone();
        let claims = claims.clone();
        let volumes = volumes.clone();
        async move {
            let Some(class) = classes.cache().get(&key) else { return Ok(Outcome::Done) };
            let in_use =
                !claims.by_index(BY_CLASS, &key.name).is_empty() || !volumes.by_index(BY_CLASS, &key.name).is_empty();
            pvprotection::sync_finalizer(&classes, &class, FINALIZER, in_use).await
        }
    });
}
