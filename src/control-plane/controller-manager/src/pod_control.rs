//! Creates and deletes a workload's Pods, and records the result as an Event (upstream: `RealPodControl`).

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kube::Resource;

use crate::{
    framework::{CachedApi, Recorder, error_message, is_terminating_namespace},
    pods,
};

/// Maximum number of Pending Pods that a workload has.
const PENDING_PODS_MAX: usize = 1000;
/// Maximum total size of those, as JSON.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// Returns how many Pods a workload may create besides `owned`.
///
/// The nodes limit the Pods that run. Without this limit on those that wait, a mistyped number of replicas would fill the memory.
pub fn allowance(template: &PodTemplateSpec, owned: &[Arc<Pod>]) -> usize {
    let template_bytes = serde_json::to_vec(template).map_or(1, |json| json.len());
    let limit = (PENDING_BYTES_MAX / template_bytes).clamp(1, PENDING_PODS_MAX);
    let pending = owned.iter().filter(|pod| matches!(pods::phase(pod), "" | "Pending") && !pods::is_deleting(pod));
    limit.saturating_sub(pending.count())
}

/// Creates `pod` in the namespace of `owner`. No Event is recorded if that namespace is terminating.
pub async fn create<O>(pods: &CachedApi<Pod>, recorder: &Recorder, owner: &O, pod: &Pod) -> kube::Result<Arc<Pod>>
where
    O: Resource<DynamicType = ()>,
{
    let created = pods.create(owner.meta().namespace.as_deref().unwrap_or_default(), pod).await;
    match &created {
        Ok(pod) => {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            recorder.normal(owner, "SuccessfulCreate", format!("Created pod: {name}"));
        }
        Err(error) if is_terminating_namespace(error) => {}
        Err(error) => recorder.warning(owner, "FailedCreate", format!("Error creating: {}", error_message(error))),
    }
    created
}

/// Deletes a Pod of `owner`.
pub async fn delete<O>(pods: &CachedApi<Pod>, recorder: &Recorder, owner: &O, pod: &Pod) -> kube::Result<()>
where
    O: Resource<DynamicType = ()>,
{
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let deleted = pods.delete(pod).await;
    match &deleted {
        Ok(()) => recorder.normal(owner, "SuccessfulDelete", format!("Deleted pod: {name}")),
        Err(error) => recorder.warning(owner, "FailedDelete", format!("Error deleting: {}", error_message(error))),
    }
    deleted
}
