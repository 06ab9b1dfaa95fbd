//! Requeues PDBs when the desired replicas of their Pods' controllers change. No Pod may change with them, for example if a
//! quota prevents new ones.

use std::sync::Arc;

use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet, StatefulSet},
    core::v1::{Pod, ReplicationController},
    policy::v1::PodDisruptionBudget,
};
use kube::ResourceExt;

use super::{
    plan::{self, ExpectedCount},
    selector_of,
};
use crate::framework::{Change, Context, Informer, Key, Queue, controller_of, labels_of};

/// The state of the event handlers.
struct Enqueuer {
    queue: Queue<Key>,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<Pod>,
    replica_sets: Informer<ReplicaSet>,
}

/// Registers the event handlers for the built-in controllers that have a scale.
pub fn watch(context: &Context, queue: &Queue<Key>) {
    let informers = &context.informers;
    let enqueuer = Arc::new(Enqueuer {
        queue: queue.clone(),
        budgets: informers.of(),
        pods: informers.of(),
        replica_sets: informers.of(),
    });

    enqueuer.watch(informers.of::<Deployment>(), |deployment| deployment.spec.as_ref()?.replicas);
    enqueuer.watch(informers.of::<ReplicaSet>(), |set| set.spec.as_ref()?.replicas);
    enqueuer.watch(informers.of::<StatefulSet>(), |set| set.spec.as_ref()?.replicas);
    enqueuer.watch(informers.of::<ReplicationController>(), |controller| controller.spec.as_ref()?.replicas);
}

impl Enqueuer {
    fn watch<K: api_client::Object>(self: &Arc<Self>, informer: Informer<K>, replicas: fn(&K) -> Option<i32>) {
        let enqueuer = self.clone();
        informer.on_change(move |change: &Change<K>| {
            // A ReplicaSet that a Deployment adopts or releases counts with another scale.
            let scale = |object: &K| (replicas(object), controller_of(object).map(|owner| owner.uid.clone()));
            if !enqueuer.budgets.is_empty() && change.old.as_deref().map(scale) != change.new.as_deref().map(scale) {
                let object = change.object();
                enqueuer.enqueue(&object.namespace().unwrap_or_default(), &object.uid().unwrap_or_default());
            }
        });
    }

    /// Enqueues the PDBs that count the replicas of the controller `uid`.
    fn enqueue(&self, namespace: &str, uid: &str) {
        let mut pods = self.pods.controlled_by(uid);
        for set in self.replica_sets.controlled_by(uid) {
            pods.extend(self.pods.controlled_by(&set.uid().unwrap_or_default()));
        }

        for budget in self.budgets.in_namespace(namespace) {
            if matches!(plan::expected(&budget), ExpectedCount::Scale)
                && let Ok(selector) = selector_of(&budget)
                && pods.iter().any(|pod| selector.matches(labels_of(&**pod)))
            {
                self.queue.add(Key::of(&*budget));
            }
        }
    }
}
