//! The PersistentVolume binder. Binds PVCs to PVs and releases PVs whose claim has been deleted.
//!
//! It never deletes data. That is the job of the volume's provisioner.

mod claim_ref;
pub mod plan;

use std::sync::Arc;

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::StorageClass,
};
use kube::ResourceExt;

use self::plan::{BIND_COMPLETED, ClusterView, PlannedEvent, Step};
use crate::{
    framework::{CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_not_found, spawn_workers},
    pods,
    pvcprotection::{BY_CLAIM, index_by_claim},
};

const NAME: &str = "persistent-volume-binder";
const COMPONENT: &str = "persistentvolume-controller";
/// Maximum steps per reconcile. Binding needs fewer unless another client keeps changing the objects.
const MAX_STEPS: usize = 16;

/// A reconcile that still had work after [`MAX_STEPS`].
#[derive(Debug, thiserror::Error)]
#[error("failed to converge: another client keeps changing the object")]
struct NotConverged;

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Work {
    Volume(Key),
    Claim(Key),
}

struct Binder {
    volumes: CachedApi<PersistentVolume>,
    claims: CachedApi<PersistentVolumeClaim>,
    classes: Informer<StorageClass>,
    pods: Informer<Pod>,
    recorder: Recorder,
}

/// Starts the PersistentVolume binder.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(NAME, COMPONENT);
    let volumes = context.informers.of::<PersistentVolume>();
    let claims = context.informers.of::<PersistentVolumeClaim>();
    let classes = context.informers.of::<StorageClass>();
    let pods = context.informers.of::<Pod>();
    index_by_claim(&pods);

    let queue = Queue::new(context.clock.clone());
    let volume_queue = queue.clone();
    let claim_cache = claims.clone();
    volumes.on_change(move |change| {
        volume_queue.add(Work::Volume(Key::of(&**change.object())));
        // Any unbound claim may have been waiting for this volume.
        for claim in claim_cache.list() {
            let volume_name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
            if !claim.annotations().contains_key(BIND_COMPLETED)
                || volume_name == change.object().metadata.name.as_ref()
            {
                volume_queue.add(Work::Claim(Key::of(&*claim)));
            }
        }
    });

    let claim_queue = queue.clone();
    let volume_cache = volumes.clone();
    claims.on_change(move |change| {
        let key = Key::of(&**change.object());
        for volume in volume_cache.list() {
            let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            if reference.is_some_and(|claim| {
                claim.name.as_deref() == Some(&key.name) && claim.namespace.as_deref() == Some(&key.namespace)
            }) {
                claim_queue.add(Work::Volume(Key::of(&*volume)));
            }
        }
        claim_queue.add(Work::Claim(key));
    });

    let class_queue = queue.clone();
    let claim_cache = claims.clone();
    classes.on_change(move |_| {
        let unbound = claim_cache.list();
        let unbound = unbound.iter().filter(|claim| !claim.annotations().contains_key(BIND_COMPLETED));
        unbound.for_each(|claim| class_queue.add(Work::Claim(Key::of(&**claim))));
    });

    let binder = Arc::new(Binder {
        volumes: CachedApi::new(client.clone(), volumes, context.clock.clone()),
        claims: CachedApi::new(client, claims, context.clock.clone()),
        classes,
        pods,
        recorder,
    });

    // Use a single worker, because two could bind one volume to two claims.
    spawn_workers(context, COMPONENT, 1, &queue, move |work| {
        let binder = binder.clone();
        async move {
            for _ in 0..MAX_STEPS {
                if !binder.step(&work).await? {
                    return Ok(Outcome::Done);
                }
            }
            Err(SyncError::controller(NotConverged))
        }
    });
}

impl Binder {
    /// Performs the next step and returns whether more may follow.
    async fn step(&self, work: &Work) -> Result<bool, SyncError> {
        let step = match work {
            Work::Volume(key) => {
                let Some(volume) = self.volumes.cache().get(key) else { return Ok(false) };
                let claim = claim_ref::resolve(&self.claims, &volume).await?;
                plan::volume(&volume, claim.as_deref())
            }
            Work::Claim(key) => {
                let Some(claim) = self.claims.cache().get(key) else { return Ok(false) };
                let users = self.pods.by_index(BY_CLAIM, &key.to_string());
                let waiting = users.iter().filter(|pod| pods::node_name(pod).is_empty() && pods::is_active(pod));
                let volumes = self.volumes.cache().list();
                let classes = self.classes.list();
                let waiting = waiting.map(|pod| pod.name_any()).collect();
                plan::claim(&claim, &ClusterView { volumes: &volumes, classes: &classes, waiting })
            }
        };

        let result = match &step {
            Step::Done(_) => Ok(()),
            Step::Volume(volume) => self.volumes.replace(volume).await.map(|_| ()),
            Step::VolumeStatus(volume, _) => self.volumes.replace_status(volume).await.map(|_| ()),
            Step::Claim(claim) => self.claims.replace(claim).await.map(|_| ()),
            Step::ClaimStatus(claim, _) => self.claims.replace_status(claim).await.map(|_| ()),
        };
        match result {
            Err(error) if is_not_found(&error) => return Ok(false),
            result => result?,
        }

        if let Step::Done(Some(planned)) | Step::VolumeStatus(_, Some(planned)) | Step::ClaimStatus(_, Some(planned)) =
            &step
        {
            self.record_event(work, planned);
        }
        Ok(!matches!(step, Step::Done(_)))
    }

    fn record_event(&self, work: &Work, (severity, reason, message): &PlannedEvent) {
        match work {
            Work::Volume(key) => {
                if let Some(volume) = self.volumes.cache().get(key) {
                    self.recorder.event(&*volume, *severity, reason, message.as_str());
                }
            }
            Work::Claim(key) => {
                if let Some(claim) = self.claims.cache().get(key) {
                    self.recorder.event(&*claim, *severity, reason, message.as_str());
                }
            }
        }
    }
}
