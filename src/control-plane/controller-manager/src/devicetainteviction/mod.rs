//! The device taint eviction controller. Deletes Pods whose claims do not tolerate a `NoExecute` taint on one of their
//! devices, or whose toleration has expired.

pub mod plan;

use std::{collections::HashMap, sync::Arc, time::Duration};

use component_base::SharedClock;
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::Pod,
    resource::v1::{DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference, ResourceSlice},
};
use kube::ResourceExt;
use parking_lot::Mutex;

use crate::{
    framework::{CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, spawn_workers},
    pods,
    resourceclaim::{claim_names, uses_claims},
    tainteviction::mark_disrupted,
};

const NAME: &str = "device-taint-eviction-controller";
const EVENT_REASON: &str = "DeviceTaintManagerEviction";
/// Indexes of ResourceSlices and of allocated ResourceClaims by `driver/pool`.
const BY_POOL: &str = "pool";

struct Controller {
    pods: CachedApi<Pod>,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    recorder: Recorder,
    clock: SharedClock,
    /// The UIDs of the Pods whose toleration is running out.
    scheduled: Mutex<HashMap<Key, Option<String>>>,
}

/// Starts the device taint eviction controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let pods = context.informers.of::<Pod>();
    let claims = context.informers.of::<ResourceClaim>();
    let slices = context.informers.of::<ResourceSlice>();
    claims.add_index(BY_POOL, |claim| {
        let mut pools: Vec<_> = results(claim).iter().map(pool_of_device).collect();
        pools.sort_unstable();
        pools.dedup();
        pools
    });
    slices.add_index(BY_POOL, |slice| vec![pool_of_slice(slice)]);

    let queue = Queue::new(context.clock.clone());
    let pod_queue = queue.clone();
    pods.on_change(move |change| {
        let pod = change.object();
        if uses_claims(pod) {
            pod_queue.add(Key::of(&**pod));
        }
    });

    let claim_queue = queue.clone();
    claims.on_change(move |Change { old, new }| {
        old.iter().chain(new).for_each(|claim| enqueue_consumers(&claim_queue, claim));
    });

    let slice_queue = queue.clone();
    let claim_cache = claims.clone();
    let slice_cache = slices.clone();
    slices.on_change(move |change| {
        // An untainted slice matters too, if its generation supersedes that of a tainted one.
        let pool = pool_of_slice(change.object());
        if slice_cache.by_index(BY_POOL, &pool).iter().chain(&change.old).any(|slice| is_tainted(slice)) {
            claim_cache.by_index(BY_POOL, &pool).iter().for_each(|claim| enqueue_consumers(&slice_queue, claim));
        }
    });

    let controller = Arc::new(Controller {
        pods: CachedApi::new(client, pods, context.clock.clone()),
        claims,
        slices,
        recorder,
        clock: context.clock.clone(),
        scheduled: Mutex::default(),
    });
    spawn_workers(context, NAME, 2, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
}

fn pool_of_slice(slice: &ResourceSlice) -> String {
    format!("{}/{}", slice.spec.driver, slice.spec.pool.name)
}

fn pool_of_device(result: &DeviceRequestAllocationResult) -> String {
    format!("{}/{}", result.driver, result.pool)
}

fn is_tainted(slice: &ResourceSlice) -> bool {
    slice.spec.devices.iter().flatten().flat_map(plan::no_execute_taints).next().is_some()
}

fn results(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let devices = claim.status.as_ref().and_then(|status| status.allocation.as_ref()?.devices.as_ref());
    devices.and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

fn enqueue_consumers(queue: &Queue<Key>, claim: &ResourceClaim) {
    for consumer in consumers(claim) {
        queue.add(Key::new(claim.namespace().unwrap_or_default(), consumer.name.as_str()));
    }
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let scheduled = self.scheduled.lock().remove(key);
        let Some(pod) = self.pods.cache().get(key) else {
            return Ok(Outcome::Done);
        };
        if pods::node_name(&pod).is_empty() || pods::is_deleting(&pod) || pods::is_finished(&pod) {
            return Ok(Outcome::Done);
        }

        let Some(time) = self.eviction_time(key, &pod) else {
            if scheduled.is_some_and(|uid| uid == pod.metadata.uid) {
                self.recorder.normal(&*pod, EVENT_REASON, "Cancelling deletion".to_owned());
            }
            return Ok(Outcome::Done);
        };

        let now = self.clock.now();
        if time > now {
            self.scheduled.lock().insert(key.clone(), pod.uid());
            return Ok(Outcome::RequeueAfter(Duration::try_from(time.duration_since(now)).unwrap_or_default()));
        }

        self.recorder.normal(&*pod, EVENT_REASON, "Marking for deletion".to_owned());
        let message = "Device Taint manager: deleting due to NoExecute taint";
        if mark_disrupted(&self.pods, &pod, "DeletionByDeviceTaintManager", message, None, now).await? {
            self.pods.delete(&*pod).await?;
        }
        Ok(Outcome::Done)
    }

    /// Returns the earliest eviction time of the devices in the claims that are reserved for the Pod.
    fn eviction_time(&self, key: &Key, pod: &Pod) -> Option<Timestamp> {
        let claims = claim_names(pod).filter_map(|name| self.claims.get(&Key::new(key.namespace.clone(), name)));
        let is_pod = |consumer: &ResourceClaimConsumerReference| Some(&consumer.uid) == pod.metadata.uid.as_ref();
        let reserved: Vec<_> = claims.filter(|claim| consumers(claim).iter().any(is_pod)).collect();

        let devices = reserved.iter().flat_map(|claim| results(claim));
        devices
            .filter_map(|device| plan::eviction_time(device, &self.slices.by_index(BY_POOL, &pool_of_device(device))))
            .min()
    }
}
