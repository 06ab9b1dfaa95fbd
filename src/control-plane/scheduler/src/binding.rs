//! Writes scheduling decisions to the API server: bindings, Pod conditions, preemptions and events.

use std::sync::Arc;

use component_base::{SharedClock, panics};
use event_recorder::{Recorder, Severity, object_reference};
use futures::FutureExt;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams},
    core::Request,
};
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};

use crate::{
    plugins::{
        dynamic_resources::{Release, Reservation},
        volumes::{Step, Volumes},
    },
    pod::PodInfo,
    resource_claims::ClaimBinder,
};

/// Maximum concurrent requests; more would only queue in the API server.
const MAX_CONCURRENT_REQUESTS: usize = 128;

/// A decision that could not be applied.
#[derive(Debug)]
pub enum BindFailure {
    /// Binding failed, and the Pod must be retried.
    Binding {
        /// The Pod's UID.
        uid: String,
    },
    /// A preemption victim could not be deleted.
    Preemption {
        /// The victim's UID.
        uid: String,
    },
}

/// The status of a Pod that could not be scheduled.
#[derive(Debug)]
pub struct UnschedulableStatus {
    /// `Unschedulable`, or `SchedulerError`.
    pub reason: &'static str,
    /// The message of the `PodScheduled` condition.
    pub message: String,
    /// The node on which victims are being preempted for the Pod.
    pub nominated: Option<String>,
}

/// Applies decisions asynchronously, so that the next scheduling cycle does not wait.
pub struct Binder {
    client: Client,
    recorder: Recorder,
    failures: mpsc::UnboundedSender<BindFailure>,
    permits: Arc<Semaphore>,
    claims: Arc<ClaimBinder>,
}

impl Binder {
    /// Creates a binder that reports failures to `failures`.
    pub fn new(
        client: Client,
        recorder: Recorder,
        clock: SharedClock,
        failures: mpsc::UnboundedSender<BindFailure>,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
        let claims =
            ClaimBinder { client: client.clone(), recorder: recorder.clone(), clock, permits: permits.clone() };
        Self { client, recorder, failures, permits, claims: Arc::new(claims) }
    }

    fn pods(&self, pod: &PodInfo) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &pod.namespace)
    }

    /// Spawns `request`, which returns whether it succeeded. Reports `failure` if it fails or panics.
    fn spawn(&self, failure: BindFailure, request: impl Future<Output = bool> + Send + 'static) {
        let failures = self.failures.clone();
        tokio::spawn(panics::catch("binding", request).map(move |result| {
            if result != Ok(true) {
                // The receiver is dropped only when the scheduler stops.
                let _ = failures.send(failure);
            }
        }));
    }

    /// Reserves the Pod's ResourceClaims, then binds it to `node`.
    pub fn bind(&self, pod: Arc<PodInfo>, node: String, devices: Vec<Reservation>) {
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let failures = self.failures.clone();
        let permits = self.permits.clone();
        let claims = self.claims.clone();
        // Thousands of these tasks may wait for a permit, so their requests are boxed.
        self.spawn(BindFailure::Binding { uid: pod.uid.clone() }, async move {
            if !devices.is_empty() && !Box::pin(prepare_devices(&claims, &pod, &node, &devices, &failures)).await {
                return false;
            }

            // The semaphore is never closed.
            let _permit = permits.acquire().await;
            match Box::pin(create_binding(&client, &pod, &node)).await {
                Ok(()) => {
                    let note = format!("Successfully assigned {} to {node}", pod.key());
                    recorder.record_action(object_reference(&*pod.pod), Severity::Normal, "Scheduled", "Binding", note);
                    true
                }
                Err(error) => {
                    tracing::warn!(pod = %pod.key(), node, %error, "failed to bind the Pod; retrying");
                    Box::pin(claims.delete_generated(&pod, &devices)).await;
                    false
                }
            }
        });
    }

    /// Binds the Pod's PVCs to existing PVs, or selects `node` for dynamic provisioning.
    ///
    /// Patches are conditional on the `cached` resource versions, because a decision for another Pod may be in flight.
    pub fn prepare_volumes(&self, pod: Arc<PodInfo>, node: String, steps: &[Step], cached: &Volumes) {
        for step in steps {
            let step = step.clone();
            let client = self.client.clone();
            let pod = pod.clone();
            let node = node.clone();
            let (Step::Bind { claim, .. } | Step::Provision { claim }) = &step;
            let claim = cached.claims.get(&(pod.namespace.clone(), claim.clone()));
            let claim_uid = claim.and_then(ResourceExt::uid);
            let version = match &step {
                Step::Provision { .. } => claim.and_then(ResourceExt::resource_version),
                Step::Bind { volume, .. } => cached.volumes.get(volume).and_then(ResourceExt::resource_version),
            };

            self.spawn(BindFailure::Binding { uid: pod.uid.clone() }, async move {
                let result = match &step {
                    Step::Provision { claim } => {
                        let annotations = json!({"volume.kubernetes.io/selected-node": node});
                        let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
                        let api: Api<PersistentVolumeClaim> = Api::namespaced(client, &pod.namespace);
                        api.patch(claim, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
                    }
                    Step::Bind { volume, claim } => {
                        let reference = json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1",
                            "namespace": pod.namespace, "name": claim, "uid": claim_uid});
                        let annotations = json!({"pv.kubernetes.io/bound-by-controller": "yes"});
                        let metadata = json!({"resourceVersion": version, "annotations": annotations});
                        let patch = json!({"metadata": metadata, "spec": {"claimRef": reference}});
                        let api: Api<PersistentVolume> = Api::all(client);
                        api.patch(volume, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
                    }
                };
                if let Err(error) = &result {
                    tracing::warn!(pod = %pod.key(), node, %error, "failed to bind volumes; retrying the Pod");
                }
                result.is_ok()
            });
        }
    }

    /// Releases a claim that keeps `pod` from being scheduled.
    pub fn release(&self, pod: Arc<PodInfo>, release: Release) {
        let claims = self.claims.clone();
        tokio::spawn(async move { claims.release(&pod, &release).await });
    }

    /// Records why the Pod is unschedulable, in its `PodScheduled` condition and in an event.
    pub fn report(&self, pod: Arc<PodInfo>, unschedulable: UnschedulableStatus) {
        let api = self.pods(&pod);
        let recorder = self.recorder.clone();
        let permits = self.permits.clone();
        if has_message(&pod, &unschedulable.message) && unschedulable.nominated.as_deref() == pod.nominated_node() {
            return;
        }

        tokio::spawn(async move {
            let _permit = permits.acquire().await;
            write_unschedulable(&api, &recorder, &pod, unschedulable).await;
        });
    }

    /// Deletes `victims` so that `pod` fits.
    pub fn preempt(&self, pod: Arc<PodInfo>, victims: Vec<Arc<PodInfo>>) {
        for victim in victims {
            let api = self.pods(&victim);
            let recorder = self.recorder.clone();
            let preemptor = pod.clone();
            self.spawn(BindFailure::Preemption { uid: victim.uid.clone() }, async move {
                let preemptor_uid = preemptor.pod.metadata.uid.as_deref().unwrap_or_default();
                let note =
                    format!("Preempted by pod {preemptor_uid} on node {}", victim.node_name().unwrap_or_default());
                let condition = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [{
                    "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
                    "message": "default-scheduler: preempting to accommodate a higher priority pod",
                }]}});
                let marked =
                    api.patch_status(&victim.name, &PatchParams::default(), &Patch::Strategic(condition)).await;
                if let Err(error) = marked {
                    tracing::debug!(pod = %victim.key(), %error, "failed to mark the preemption victim");
                }

                let params = DeleteParams {
                    preconditions: Some(kube::api::Preconditions {
                        uid: Some(victim.uid.clone()),
                        resource_version: None,
                    }),
                    ..DeleteParams::default()
                };
                let deleted = api.delete(&victim.name, &params).await;
                if let Err(error) = &deleted {
                    tracing::warn!(pod = %victim.key(), %error, "failed to delete the preemption victim");
                }
                recorder.record_action(
                    object_reference(&*victim.pod),
                    Severity::Normal,
                    "Preempted",
                    "Preempting",
                    note,
                );
                deleted.is_ok()
            });
        }
    }
}

/// Prepares the Pod's ResourceClaims, and returns whether it can be bound. A failure is reported in the Pod's status.
async fn prepare_devices(
    claims: &ClaimBinder,
    pod: &PodInfo,
    node: &str,
    devices: &[Reservation],
    failures: &mpsc::UnboundedSender<BindFailure>,
) -> bool {
    let result = tokio::select! {
        result = claims.pre_bind(pod, node, devices) => result,
        // The wait for binding conditions can outlast the scheduler. The next leader resumes it.
        () = failures.closed() => return false,
    };
    let Err(error) = result else { return true };

    tracing::warn!(pod = %pod.key(), node, %error, "failed to reserve devices; retrying the Pod");
    let message = format!("running PreBind plugin \"DynamicResources\": {error}");
    let status = UnschedulableStatus { reason: "SchedulerError", message, nominated: None };
    write_unschedulable(&Api::namespaced(claims.client.clone(), &pod.namespace), &claims.recorder, pod, status).await;
    false
}

async fn write_unschedulable(api: &Api<Pod>, recorder: &Recorder, pod: &PodInfo, status: UnschedulableStatus) {
    let UnschedulableStatus { reason, message, nominated } = status;
    let status = json!({"nominatedNodeName": nominated, "conditions": [{
        "type": "PodScheduled", "status": "False", "reason": reason, "message": message,
        "lastProbeTime": null, "lastTransitionTime": transition_time(pod),
        "observedGeneration": pod.pod.metadata.generation,
    }]});
    let patch = json!({"metadata": {"uid": pod.uid}, "status": status});
    let result = api.patch_status(&pod.name, &PatchParams::default(), &Patch::Strategic(patch)).await;
    if let Err(error) = result {
        tracing::debug!(pod = %pod.key(), %error, "failed to update the Pod condition");
    }

    recorder.record_action(object_reference(&*pod.pod), Severity::Warning, "FailedScheduling", "Scheduling", message);
}

async fn create_binding(client: &Client, pod: &PodInfo, node: &str) -> kube::Result<()> {
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
        "target": {"kind": "Node", "name": node},
    });

    let pods = Request::new(Pod::url_path(&(), Some(&pod.namespace)));
    let request = pods.create_subresource("binding", &pod.name, &PostParams::default(), binding.to_string().into());
    client.request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
}

/// Whether the `PodScheduled` condition already has this message.
fn has_message(pod: &PodInfo, message: &str) -> bool {
    scheduled_condition(pod).is_some_and(|condition| condition.message.as_deref() == Some(message))
}

fn scheduled_condition(pod: &PodInfo) -> Option<&k8s_openapi::api::core::v1::PodCondition> {
    let conditions = pod.pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == "PodScheduled")
}

/// The condition's existing transition time, or else the Pod's creation time.
fn transition_time(pod: &PodInfo) -> serde_json::Value {
    let since = scheduled_condition(pod).and_then(|condition| condition.last_transition_time.clone());
    json!(since.or_else(|| pod.pod.metadata.creation_timestamp.clone()))
}
