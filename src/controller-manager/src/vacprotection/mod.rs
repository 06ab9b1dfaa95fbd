//! The VolumeAttributesClass protection controller. Blocks the deletion of a class while a PV or PVC refers to it.

pub mod plan;

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::VolumeAttributesClass,
};
use kube::ResourceExt;

use crate::{
    framework::{CachedApi, Change, Context, Key, Outcome, Queue, is_not_found, spawn_workers},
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
    let (claims, volumes) =
        (context.informers.of::<PersistentVolumeClaim>(), context.informers.of::<PersistentVolume>());
    claims.add_index(BY_CLASS, |claim| plan::classes_of_claim(claim).map(str::to_owned).collect());
    volumes.add_index(BY_CLASS, |volume| plan::classes_of_volume(volume).map(str::to_owned).collect());
    let queue = Queue::new(context.clock.clone());
    let class_queue = queue.clone();
    classes.on_change(move |change| class_queue.add(Key::of(&**change.object())));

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
        let (classes, claims, volumes) = (classes.clone(), claims.clone(), volumes.clone());
        async move {
            let Some(class) = classes.cache().get(&key) else { return Ok(Outcome::Done) };
            let in_use =
                !claims.by_index(BY_CLASS, &key.name).is_empty() || !volumes.by_index(BY_CLASS, &key.name).is_empty();
            let deleting = class.metadata.deletion_timestamp.is_some();
            let Some(finalizers) = pvprotection::plan::plan(FINALIZER, class.finalizers(), deleting, in_use) else {
                return Ok(Outcome::Done);
            };
            let mut updated = VolumeAttributesClass::clone(&class);
            updated.metadata.finalizers = Some(finalizers);
            match classes.replace(&updated).await {
                Err(error) if !is_not_found(&error) => Err(error.into()),
                _ => Ok(Outcome::Done),
            }
        }
    });
}
