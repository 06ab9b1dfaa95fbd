//! Creates and deletes a workload's Pods, and records the result as an Event (upstream: `RealPodControl`).

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::Resource;

use crate::framework::{CachedApi, Recorder, error_message, is_terminating_namespace};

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
