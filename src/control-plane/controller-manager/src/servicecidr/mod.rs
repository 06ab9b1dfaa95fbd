//! The ServiceCIDR controller. Reports whether ServiceCIDRs are ready, and blocks their deletion while an IPAddress
//! depends on them.

pub mod plan;

use std::time::Duration;

use cluster_network::ClusterNetwork;
use jiff::SignedDuration;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use kube::ResourceExt;
use serde_json::json;

use self::plan::Step;
use crate::framework::{CachedApi, Change, Context, Key, Outcome, Queue, SyncError, ignore_not_found, spawn_workers};

const NAME: &str = "service-cidrs-controller";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// How long an unused ServiceCIDR stays after deletion, so that every API server has stopped allocating from it.
const DELETION_GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(10);

/// Starts the ServiceCIDR controller.
pub fn start(context: &Context, network: ClusterNetwork) {
    let (client, recorder) = context.client_and_recorder_as(NAME, "service-cidr-controller");
    let service_cidrs = context.informers.of::<ServiceCIDR>();
    let addresses = context.informers.of::<IPAddress>();
    let queue = Queue::new(context.clock.clone());
    let cidr_queue = queue.clone();
    let cidr_cache = service_cidrs.clone();
    service_cidrs.on_change(move |change| {
        cidr_queue.add(Key::of(&**change.object()));
        // An overlapping ServiceCIDR may unblock the deletion of another.
        let terminating =
            cidr_cache.list().into_iter().filter(|service_cidr| service_cidr.metadata.deletion_timestamp.is_some());
        terminating.for_each(|service_cidr| cidr_queue.add(Key::of(&*service_cidr)));
    });

    let address_queue = queue.clone();
    let cidr_cache = service_cidrs.clone();
    addresses.on_change(move |Change { new, .. }| {
        if new.is_none() {
            let terminating =
                cidr_cache.list().into_iter().filter(|service_cidr| service_cidr.metadata.deletion_timestamp.is_some());
            terminating.for_each(|service_cidr| address_queue.add(Key::of(&*service_cidr)));
        }
    });

    let service_cidrs = CachedApi::new(client, service_cidrs, context.clock.clone());
    let clock = context.clock.clone();
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let service_cidrs = service_cidrs.clone();
        let addresses = addresses.clone();
        let recorder = recorder.clone();
        let clock = clock.clone();
        async move {
            let Some(service_cidr) = service_cidrs.cache().get(&key) else { return Ok(Outcome::Done) };
            let now = clock.now();
            let others = service_cidrs.cache().list();
            let used = addresses.list();
            let used = used.iter().filter_map(|address| address.metadata.name.as_deref());
            match plan::plan(&network, &service_cidr, &others, used) {
                Step::Keep => mark_ready(&service_cidrs, &key, &service_cidr, now).await,
                Step::Report(error) => {
                    let message = error.to_string();
                    recorder.warning(&*service_cidr, "KubernetesServiceCIDRNotReady", message.as_str());
                    set_ready_condition(&service_cidrs, &key, &service_cidr, "False", "Unusable", &message, now).await
                }
                Step::Wait => {
                    let message = plan::STILL_USED;
                    recorder.warning(&*service_cidr, "KubernetesServiceCIDRNotReady", message);
                    set_ready_condition(&service_cidrs, &key, &service_cidr, "False", "Terminating", message, now).await
                }
                Step::Release => {
                    let since = service_cidr.metadata.deletion_timestamp.as_ref().map_or(now, |time| time.0);
                    let grace_end = since.saturating_add(DELETION_GRACE_PERIOD).unwrap_or(now);
                    if grace_end > now {
                        return Ok(Outcome::RequeueAfter(
                            Duration::try_from(grace_end.duration_since(now)).unwrap_or_default(),
                        ));
                    }

                    let remaining: Vec<_> =
                        service_cidr.finalizers().iter().filter(|finalizer| *finalizer != FINALIZER).collect();
                    if remaining.len() == service_cidr.finalizers().len() {
                        return Ok(Outcome::Done);
                    }

                    let meta =
                        json!({"resourceVersion": service_cidr.metadata.resource_version, "finalizers": remaining});
                    ignore_not_found(service_cidrs.patch(&key, &json!({"metadata": meta})).await)?;
                    Ok(Outcome::Done)
                }
            }
        }
    });

    async fn mark_ready(
        service_cidrs: &CachedApi<ServiceCIDR>,
        key: &Key,
        service_cidr: &ServiceCIDR,
        now: jiff::Timestamp,
    ) -> Result<Outcome, SyncError> {
        if !service_cidr.finalizers().iter().any(|finalizer| finalizer == FINALIZER) {
            let finalizers: Vec<_> = service_cidr.finalizers().iter().map(String::as_str).chain([FINALIZER]).collect();
            let meta = json!({"resourceVersion": service_cidr.metadata.resource_version, "finalizers": finalizers});
            ignore_not_found(service_cidrs.patch(key, &json!({"metadata": meta})).await)?;
        }
        set_ready_condition(service_cidrs, key, service_cidr, "True", "", "Kubernetes Service CIDR is ready", now).await
    }
}

/// Writes the `Ready` condition if it has changed.
async fn set_ready_condition(
    service_cidrs: &CachedApi<ServiceCIDR>,
    key: &Key,
    service_cidr: &ServiceCIDR,
    status: &str,
    reason: &str,
    message: &str,
    now: jiff::Timestamp,
) -> Result<Outcome, SyncError> {
    match plan::conditions(service_cidr, status, reason, message, now) {
        Some(conditions) => {
            ignore_not_found(service_cidrs.patch_status(key, &json!({"status": {"conditions": conditions}})).await)?;
            Ok(Outcome::Done)
        }
        None => Ok(Outcome::Done),
    }
}
