//! The ephemeral volume controller. Creates the PVCs for Pods' generic ephemeral volumes.

pub mod plan;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;

use crate::{
    endpoints::is_terminating,
    framework::{CachedApi, Context, Key, Outcome, Queue, SyncError, is_conflict, is_not_found, spawn_workers},
    pvcprotection::{BY_CLAIM, index_by_claim},
};

const NAME: &str = "ephemeral-volume-controller";

/// Starts the ephemeral volume controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(NAME, "ephemeral_volume");
    let (claims, pods) = (context.informers.of::<PersistentVolumeClaim>(), context.informers.of::<Pod>());
    index_by_claim(&pods);
    let queue = Queue::new(context.clock.clone());
    let pod_queue = queue.clone();
    pods.on_change(move |change| {
        let Some(pod) = change.new.as_ref().filter(|_| change.old.is_none()) else { return };
        if pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| volume.ephemeral.is_some()) {
            pod_queue.add(Key::of(&**pod));
        }
    });

    let (claim_queue, pod_cache) = (queue.clone(), pods.clone());
    claims.on_change(move |change| {
        if change.new.is_none() {
            let key = Key::of(&**change.object());
            pod_cache.by_index(BY_CLAIM, &key.to_string()).iter().for_each(|pod| claim_queue.add(Key::of(&**pod)));
        }
    });

    let claims = CachedApi::new(client, claims, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let (claims, pods, recorder) = (claims.clone(), pods.clone(), recorder.clone());
        async move {
            let Some(pod) = pods.get(&key) else { return Ok(Outcome::Done) };
            let get_claim = |name: &str| claims.cache().get(&Key::new(key.namespace.clone(), name));
            let (missing, not_owned) = plan::plan(&pod, get_claim);
            for claim in &missing {
                match claims.create(&key.namespace, claim).await {
                    Err(error) if is_terminating(&error) || is_not_found(&error) => return Ok(Outcome::Done),
                    // Another client created the PVC first. The retry checks its owner once it is cached.
                    Err(error) if is_conflict(&error) => return Err(error.into()),
                    Err(error) => {
                        let message = format!("ephemeral volume controller: create PVC {}: {error}", claim.name_any());
                        recorder.warning(&*pod, "FailedBinding", message);
                        return Err(error.into());
                    }
                    Ok(_) => {}
                }
            }

            if let Some(name) = not_owned.first() {
                let message = format!("PVC {}/{name} was not created for pod {key} (pod is not owner)", key.namespace);
                recorder.warning(&*pod, "FailedBinding", format!("ephemeral volume controller: {message}"));
                return Err(SyncError::Other(message));
            }
            Ok(Outcome::Done)
        }
    });
}
