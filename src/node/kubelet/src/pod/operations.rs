//! The asynchronous operations of a Pod worker, and their results.

use std::{sync::Arc, time::Duration};

use component_base::failpoint;
use cri::{isolation::Isolation, labels, v1};
use k8s_openapi::api::{
    core::v1::{Pod, ResourceRequirements},
    node::v1::RuntimeClass,
};
use kube::{
    Api, Resource,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
};
use kubelet_base::{
    events::Severity,
    object_cache::Subscription,
    objects::{PodObjects, References},
    pod::PodExt,
    resources::PodResources,
    rpc::RpcError,
};
use kubelet_volumes::{ExternalVolumes, PodVolumes, VolumeError};
use serde_json::Value;

use super::{
    config::sandbox_config,
    observed_pod::{ContainerId, ObservedContainer, ObservedPod, ObservedSandbox},
    security_modules,
    start::StartError,
    user_namespace,
    worker::Observer,
};
use crate::{context::Context, images::ImageError, network_policy::EnforcementError};

/// The kind and target of an operation. At most one of each is in flight, except for `StopPod` and `CollectGarbage`.
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    AwaitPredecessors,
    CreateSandbox,
    /// Has the sandbox ID.
    AwaitNetworkPolicy(String),
    PrepareVolumes,
    /// Has the container name.
    PullImage(String),
    /// Has the container name.
    StartContainer(String),
    /// Removes an instance whose start was interrupted.
    AbandonContainer(Box<ObservedContainer>),
    StopContainer(ContainerId),
    Resize,
    MeasureDisk,
    CollectGarbage,
    StopPod,
    RemoveVolumes,
    ReclaimDisk,
    PatchStatus,
    DeletePod,
    RemovePod,
}

/// The result of an operation, delivered to the worker that spawned it.
pub enum OperationResult {
    /// Sandbox creation finished.
    Sandbox(Result<ObservedSandbox, tonic::Status>),
    /// The wait for the network policies of the sandbox with this ID finished.
    NetworkPolicy(String, Result<(), EnforcementError>),
    /// The Pod's ConfigMaps and Secrets were read and its volumes set up.
    Volumes(Arc<PodObjects>, Result<Arc<PodVolumes>, VolumeError>),
    /// The image pull for the named container finished.
    Image(String, Result<String, ImageError>),
    /// The start of the named container finished.
    Started(String, Result<ObservedContainer, StartError>),
    /// Stopping the container with this ID finished.
    Stopped(ContainerId, Result<Option<ObservedContainer>, tonic::Status>),
    /// An in-place resize finished.
    Resized(ResizeResult),
    /// Disk usage was measured: the eviction message if a limit is exceeded, and the time that measuring took.
    DiskMeasured(Option<String>, Duration),
    /// Stopping the whole Pod finished.
    Killed(Result<ObservedPod, tonic::Status>),
    /// An old container, a sandbox or volumes were removed.
    GarbageCollected,
    /// The Pods that this Pod preempted or replaces have terminated.
    PredecessorsTerminated,
    /// A terminated Pod's local data was removed to reclaim disk space. The Pod object remains.
    DiskReclaimed(Result<(), tonic::Status>),
    /// A status patch finished. Holds the updated Pod.
    Status(Result<Arc<Pod>, kube::Error>),
    /// Deleting the Pod object finished.
    Deleted(Result<(), kube::Error>),
    /// Removing all of the Pod's local state finished.
    Removed(Result<(), tonic::Status>),
    /// The backoff of an operation that panicked, or of a failed container stop, has elapsed.
    RetryDue(Operation),
}

/// Subscriptions to the objects that a Pod references. Dropping this ends them.
#[derive(Default)]
pub struct ObjectWatches {
    /// ConfigMaps by name.
    pub config_maps: Vec<(String, Subscription<k8s_openapi::api::core::v1::ConfigMap>)>,
    /// Secrets by name.
    pub secrets: Vec<(String, Subscription<k8s_openapi::api::core::v1::Secret>)>,
}

impl ObjectWatches {
    /// Returns a snapshot of all objects, waiting for each one's initial state.
    pub async fn read(&self) -> PodObjects {
        let maps = futures::future::join_all(
            self.config_maps.iter().map(|(name, reference)| async { (name.clone(), reference.get().await) }),
        );
        let secrets = futures::future::join_all(
            self.secrets.iter().map(|(name, reference)| async { (name.clone(), reference.get().await) }),
        );
        let (config_maps, secrets) = futures::join!(maps, secrets);
        PodObjects { config_maps: config_maps.into_iter().collect(), secrets: secrets.into_iter().collect() }
    }

    /// Returns whether these are the subscriptions for `references`.
    pub fn covers_exactly(&self, references: &References) -> bool {
        self.config_maps.iter().map(|(name, _)| name).eq(&references.config_maps)
            && self.secrets.iter().map(|(name, _)| name).eq(&references.secrets)
    }

    /// Returns whether the Pod references no objects.
    pub fn is_empty(&self) -> bool {
        self.config_maps.is_empty() && self.secrets.is_empty()
    }
}

/// The Linux limit on hostname length.
const HOSTNAME_BYTES_MAX: usize = 64;

/// Runs a new sandbox and returns its status.
pub async fn create_sandbox(
    context: &Context,
    pod: &Pod,
    attempt: u32,
    level: Isolation,
    observer: Observer,
) -> Result<ObservedSandbox, tonic::Status> {
    failpoint::check("pod-worker");

    let mut config = sandbox_config(pod, attempt, &context.config.root_dir, context.pod_logs.dir(), &context.dns);
    let name = &config.hostname;
    if name.len() > HOSTNAME_BYTES_MAX {
        return Err(tonic::Status::invalid_argument(format!(
            "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long \
             ({HOSTNAME_BYTES_MAX} characters is the max, {} characters requested)",
            name.len()
        )));
    }

    level.annotate(&mut config);

    let is_builtin_runtime = **context.runtime_name.load() == cri::RUNTIME_NAME;
    for message in security_modules::ineffective_settings(pod, context.has_selinux, is_builtin_runtime) {
        context.recorder.pod(pod, Severity::Warning, "SecurityContextNotEnforced", message);
    }
    if context.has_selinux {
        security_modules::label_sandbox(pod, &mut config);
    }
    if let Some(linux) = &mut config.linux {
        let processes = context.config.options.pod_pids_max.map(|max| ("pids.max".to_owned(), max.to_string()));
        let unified = processes.into_iter().collect();
        linux.resources = Some(v1::LinuxContainerResources { unified, ..PodResources::of(pod).limits });
    }

    let logs = context.pod_logs.claim(pod);
    if !context.extensions.lock().deferred_files {
        std::fs::create_dir_all(&logs)
            .map_err(|error| tonic::Status::internal(format!("failed to create {}: {error}", logs.display())))?;
    }

    let runtime_handler = runtime_handler(context, pod).await?;
    user_namespace::set_sandbox_options(&mut config, user_namespace::allocate(context, pod, &runtime_handler).await?);

    let mut runtime = context.cri.runtime.clone();
    let request = v1::RunPodSandboxRequest { config: Some(config), runtime_handler };
    let id = runtime.run_pod_sandbox(request).await?.into_inner().pod_sandbox_id;
    if let Some(sandbox) = observer.wait_for(|pod| pod.sandboxes.iter().find(|sandbox| sandbox.id == id)).await {
        return Ok(sandbox);
    }

    let request = v1::PodSandboxStatusRequest { pod_sandbox_id: id, verbose: false };
    let status = runtime.pod_sandbox_status(request).await?.into_inner().status;
    status
        .map(|status| ObservedSandbox::from_cri(&status))
        .ok_or_else(|| tonic::Status::internal("the runtime returned no status for the new sandbox"))
}

async fn runtime_handler(context: &Context, pod: &Pod) -> Result<String, tonic::Status> {
    let Some(class) =
        pod.pod_spec().and_then(|spec| spec.runtime_class_name.as_deref()).filter(|name| !name.is_empty())
    else {
        return Ok(String::new());
    };

    let api: Api<RuntimeClass> = Api::all(context.config.client.clone());
    match Box::pin(api.get_opt(class)).await {
        Ok(Some(class)) => Ok(class.handler),
        Ok(None) => Err(tonic::Status::not_found(format!(
            "failed to get sandbox runtime: RuntimeClass.node.k8s.io \"{class}\" not found"
        ))),
        Err(error) => Err(tonic::Status::internal(format!("failed to get RuntimeClass \"{class}\": {error}"))),
    }
}

/// Reads the Pod's ConfigMaps and Secrets and sets up its volumes. `resolved` has the external volumes of an earlier
/// call, which never change. `is_running` is set if the Pod has containers already.
pub async fn prepare_volumes(
    context: &Context,
    pod: &Arc<Pod>,
    watched: &ObjectWatches,
    resolved: Option<ExternalVolumes>,
    is_running: bool,
) -> OperationResult {
    if resolved.is_none() {
        context.plugins.activate_for(pod).await;
    }
    let external = kubelet_volumes::resolve(&context.volumes, pod, resolved.unwrap_or_default(), is_running).await;

    // Mounting can take minutes, so the objects are read afterwards.
    let objects = Arc::new(watched.read().await);
    let preparing = async {
        let external = external?;
        let runtime_defers = context.extensions.lock().deferred_files;
        let mut prepared = kubelet_volumes::prepare(&context.volumes, pod, &objects, runtime_defers).await?;
        prepared.add_external(external);
        let node_dirs = [context.config.root_dir.as_path(), context.pod_logs.dir()];
        context.volume_baselines.add(crate::eviction::writable_volumes(node_dirs, pod, &prepared)).await;
        Ok(Arc::new(prepared))
    };
    let prepared = preparing.await;
    OperationResult::Volumes(objects, prepared)
}

/// An in-place resource update for a running container.
pub struct ContainerResize {
    /// The container ID.
    pub id: ContainerId,
    /// The container name.
    pub name: String,
    /// The new resources in CRI form.
    pub resources: v1::LinuxContainerResources,
    /// The new resources in API form.
    pub desired: ResourceRequirements,
    /// The new memory limit in bytes, if it is lower than the current one.
    pub shrinks_to: Option<i128>,
}

/// An in-place update of the Pod cgroup's limits.
pub struct PodResize {
    /// The sandbox ID.
    pub sandbox: String,
    /// The current limits.
    pub before: v1::LinuxContainerResources,
    /// The new resources.
    pub after: PodResources,
}

/// The result of an in-place resize, which may have been applied partially.
pub struct ResizeResult {
    /// The new Pod-level resources, if they were applied.
    pub pod_resize: Option<PodResources>,
    /// The resources that were applied, by container name.
    pub applied: Vec<(String, ResourceRequirements)>,
    /// The error that stopped the resize, if any.
    pub outcome: Result<(), ResizeError>,
}

/// The reason that an in-place resize stopped.
#[derive(Debug, thiserror::Error)]
pub enum ResizeError {
    /// `subject` is the Pod or one of its containers.
    #[error(
        "cannot decrease memory limits: attempting to set {subject} memory limit ({limit}) below current usage ({used})"
    )]
    MemoryInUse { subject: String, limit: i128, used: u64 },
    #[error(transparent)]
    Update(#[from] RpcError),
}

/// Applies a resize, unless a new memory limit is below the current usage of its container or of the Pod.
pub async fn resize(context: &Context, pod_resize: Option<PodResize>, changes: Vec<ContainerResize>) -> ResizeResult {
    let mut applied = Vec::new();
    let mut applied_pod = None;
    if let Err(cause) = check_memory(context, pod_resize.as_ref(), &changes).await {
        return ResizeResult { pod_resize: applied_pod, applied, outcome: Err(cause) };
    }

    // Only Coracle's runtime can update a sandbox's resources through this call.
    let is_builtin_runtime = **context.runtime_name.load() == cri::RUNTIME_NAME;
    let mut runtime = context.cri.runtime.clone();
    let mut update = async |id: &str, resources: v1::LinuxContainerResources| {
        let container_id = id.to_owned();
        let linux = Some(resources);
        let request = v1::UpdateContainerResourcesRequest { container_id, linux, ..Default::default() };
        runtime.update_container_resources(request).await.map_err(RpcError)
    };

    let applying = async {
        // A container's limit must never exceed the Pod's, so raise the Pod's limits first and lower them last.
        if let Some(PodResize { sandbox, before, after }) = pod_resize.as_ref().filter(|_| is_builtin_runtime) {
            update(sandbox, max_limits(before, &after.limits)).await?;
        }

        for ContainerResize { id, name, resources, desired, .. } in changes {
            update(id.as_str(), resources).await?;
            applied.push((name, desired));
        }

        if let Some(PodResize { sandbox, after, .. }) = pod_resize {
            if is_builtin_runtime {
                update(&sandbox, after.limits.clone()).await?;
            }
            applied_pod = Some(after);
        }
        Ok::<_, ResizeError>(())
    };
    let outcome = applying.await;
    ResizeResult { pod_resize: applied_pod, applied, outcome }
}

/// Checks that each lowered memory limit is above current usage. Without stats, the kernel decides.
async fn check_memory(
    context: &Context,
    pod_resize: Option<&PodResize>,
    changes: &[ContainerResize],
) -> Result<(), ResizeError> {
    let mut runtime = context.cri.runtime.clone();
    let check = |subject: String, limit: i128, used: Option<v1::UInt64Value>| match used {
        Some(used) if i128::from(used.value) >= limit => {
            Err(ResizeError::MemoryInUse { subject, limit, used: used.value })
        }
        _ => Ok(()),
    };

    for ContainerResize { id, name, shrinks_to, .. } in changes {
        let Some(limit) = shrinks_to else { continue };
        let stats = runtime.container_stats(v1::ContainerStatsRequest { container_id: id.to_string() }).await;
        let used = stats.ok().and_then(|stats| stats.into_inner().stats?.memory?.usage_bytes);
        check(format!("container {name:?}"), *limit, used)?;
    }

    let Some(PodResize { sandbox, before, after }) = pod_resize else { return Ok(()) };
    let before = before.memory_limit_in_bytes;
    let after = after.limits.memory_limit_in_bytes;
    if after == 0 || before != 0 && before <= after {
        return Ok(());
    }

    let stats = runtime.pod_sandbox_stats(v1::PodSandboxStatsRequest { pod_sandbox_id: sandbox.clone() }).await;
    let used = stats.ok().and_then(|stats| stats.into_inner().stats?.linux?.memory?.usage_bytes);
    check("pod".to_owned(), after.into(), used)
}

/// Returns the larger of each limit, where zero means unlimited.
pub fn max_limits(
    one: &v1::LinuxContainerResources,
    other: &v1::LinuxContainerResources,
) -> v1::LinuxContainerResources {
    let max = |one: i64, other: i64| if one == 0 || other == 0 { 0 } else { one.max(other) };
    v1::LinuxContainerResources {
        cpu_quota: max(one.cpu_quota, other.cpu_quota),
        memory_limit_in_bytes: max(one.memory_limit_in_bytes, other.memory_limit_in_bytes),
        ..other.clone()
    }
}

/// Patches the Pod's status subresource. The result is the same `Arc` that the process's watchers get.
pub async fn write_status(context: &Context, pod: &Pod, patch: &Value) -> Result<Arc<Pod>, kube::Error> {
    let request =
        pods_endpoint(pod).patch_subresource("status", pod.name(), &PatchParams::default(), &Patch::Strategic(patch));
    let response = context.config.client.request_text(request.map_err(kube::Error::BuildRequest)?).await?;
    api_client::decode_shared(&response).map_err(kube::Error::SerdeError)
}

fn pods_endpoint(pod: &Pod) -> kube::core::Request {
    kube::core::Request::new(Pod::url_path(&(), Some(pod.namespace())))
}

/// Deletes the Pod object with a zero grace period, once its containers have stopped.
pub async fn delete(context: &Context, pod: &Pod) -> Result<(), kube::Error> {
    // The Pod object keeps its PVCs from being deleted, or used by its successor, while they are mounted.
    Box::pin(context.volumes.mounts.unmounted(pod.uid())).await;

    let _slot = context.throttles.writes.acquire().await;
    let preconditions = Preconditions { uid: pod.metadata.uid.clone(), ..Default::default() };
    let request =
        pods_endpoint(pod).delete(pod.name(), &DeleteParams::default().grace_period(0).preconditions(preconditions));
    // Boxed, so that a queued deletion is small.
    Box::pin(context.config.client.request_text(request.map_err(kube::Error::BuildRequest)?)).await.map(drop)
}

/// Removes an exited container and its log.
pub async fn remove_container(context: &Context, container: &ObservedContainer) -> Result<(), tonic::Status> {
    let request = v1::RemoveContainerRequest { container_id: container.id.to_string() };
    ignore_not_found(context.cri.runtime.clone().remove_container(request).await)?;
    context.pod_logs.unlink(container);
    context.rotation.remove(&container.log_path).await;
    Ok(())
}

/// Removes an empty sandbox. Failures are only logged.
pub async fn remove_sandbox(context: &Context, id: String) {
    let request = v1::RemovePodSandboxRequest { pod_sandbox_id: id };
    if let Err(status) = context.cri.runtime.clone().remove_pod_sandbox(request).await {
        tracing::debug!(%status, "failed to remove old sandbox");
    }
}

/// Removes a Pod's containers, sandboxes, volumes and logs from the node. `logs` is the name of its log directory.
pub async fn remove_pod(context: &Context, uid: &str, logs: Option<String>) -> Result<(), tonic::Status> {
    Box::pin(remove_from_runtime(context, uid)).await?;
    context.volumes.remove_pod(uid).await;
    context.pod_logs.remove(Vec::from_iter(logs)).await;
    Ok(())
}

async fn remove_from_runtime(context: &Context, uid: &str) -> Result<(), tonic::Status> {
    let mut runtime = context.cri.runtime.clone();
    let label_selector = || [(labels::POD_UID.to_owned(), uid.to_owned())].into();

    // Coracle's runtime stops a sandbox and removes its containers in `RemovePodSandbox`.
    let is_builtin_runtime = **context.runtime_name.load() == cri::RUNTIME_NAME;
    if !is_builtin_runtime {
        let filter = Some(v1::ContainerFilter { label_selector: label_selector(), ..Default::default() });
        for container in runtime.list_containers(v1::ListContainersRequest { filter }).await?.into_inner().containers {
            ignore_not_found(
                runtime.remove_container(v1::RemoveContainerRequest { container_id: container.id }).await,
            )?;
        }
    }

    let filter = Some(v1::PodSandboxFilter { label_selector: label_selector(), ..Default::default() });
    for sandbox in runtime.list_pod_sandbox(v1::ListPodSandboxRequest { filter }).await?.into_inner().items {
        if !is_builtin_runtime {
            let request = v1::StopPodSandboxRequest { pod_sandbox_id: sandbox.id.clone() };
            ignore_not_found(runtime.stop_pod_sandbox(request).await)?;
        }
        ignore_not_found(runtime.remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id: sandbox.id }).await)?;
    }
    Ok(())
}

pub(crate) fn ignore_not_found<T>(response: Result<tonic::Response<T>, tonic::Status>) -> Result<(), tonic::Status> {
    match response {
        Err(status) if status.code() != tonic::Code::NotFound => Err(status),
        _ => Ok(()),
    }
}
