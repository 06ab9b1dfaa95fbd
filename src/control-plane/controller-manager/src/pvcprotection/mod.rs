//! The PVC protection controller. Blocks the deletion of a PVC while a scheduled Pod uses it.

pub mod plan;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;

use crate::{
    framework::{CachedApi, Change, Context, Informer, Key, Outcome, Queue, spawn_workers},
    pvprotection,
};

const NAME: &str = "pvc-protection-controller";
const FINALIZER: &str = "kubernetes.io/pvc-protection";
/// Index of Pods by the `namespace/name` of their PVCs.
pub(crate) const BY_CLAIM: &str = "claim";

/// Adds the [`BY_CLAIM`] index.
pub(crate) fn index_by_claim(pods: &Informer<Pod>) {
    pods.add_index(BY_CLAIM, |pod| {
        let namespace = pod.namespace().unwrap_or_default();
        plan::claim_names(pod).map(|claim| format!("{namespace}/{claim}")).collect()
    });
}

/// Starts the PVC protection controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let claims = context.informers.of::<PersistentVolumeClaim>();
    let pods = context.informers.of::<Pod>();
    index_by_claim(&pods);
    let queue = Queue::new(context.clock.clone());
    claims.enqueue_changes(&queue);

    let pod_queue = queue.clone();
    pods.on_change(move |Change { old, new }| {
        if let Some(old) = old
            && new.as_deref().is_none_or(plan::is_shut_down)
        {
            let namespace = old.namespace().unwrap_or_default();
            plan::claim_names(old).for_each(|claim| pod_queue.add(Key::new(namespace.as_str(), claim)));
        }
    });

    let claims = CachedApi::new(client, claims, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let claims = claims.clone();
        let pods = pods.clone();
        async move {
            let Some(claim) = claims.cache().get(&key) else { return Ok(Outcome::Done) };
            let in_use = pods.by_index(BY_CLAIM, &key.to_string()).iter().any(|pod| plan::uses(pod, &claim));
            pvprotection::sync_finalizer(&claims, &claim, FINALIZER, in_use).await
        }
    });
}
