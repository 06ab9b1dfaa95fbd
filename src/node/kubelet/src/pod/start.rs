//! Starts a container: resolves its environment and mounts, creates and starts it through CRI, and runs its postStart
//! hook.

use std::{error::Error, io, sync::Arc, time::Duration};

use component_base::blocking;
use cri::{reason::Reason, start_events::StartEvent, v1};
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{
    events::{Recorder, Severity},
    objects::PodObjects,
    pod::{PodExt, pod_directory},
};
use kubelet_plugins::{DeviceError, requests_devices};
use kubelet_volumes::{Deferral, MountError, PodVolumes, SubPathError, bind_subpaths, devices, mounts};
use runtime_ipc::service_env::ServiceEnv;

use super::{
    config::{ContainerInputs, container_config, sandbox_config},
    environment::{EnvSources, EnvironmentError, environment},
    files::FilesError,
    image_volumes::{ImageMountError, image_mounts},
    non_root::NonRootError,
    observed_pod::{ContainerId, ObservedContainer, ObservedSandbox, Phase},
    restart_rounds, security_modules, service_env, user_namespace,
    worker::Observer,
};
use crate::{context::Context, probes::Target, status::WaitingReason, wasm_image};

/// The inputs for starting one container.
pub struct StartRequest {
    /// The container's Pod.
    pub pod: Arc<Pod>,
    /// The container name.
    pub container: String,
    /// For an ephemeral container with a target: the target's container ID, or the lookup error.
    pub target_id: Option<Result<String, TargetNotFound>>,
    /// The image reference that the runtime returned.
    pub image: String,
    /// The number of previous starts.
    pub restart_count: u32,
    /// The Pod's [round](restart_rounds).
    pub round: u32,
    /// The sandbox to create the container in.
    pub sandbox: ObservedSandbox,
    /// The Pod's prepared volumes.
    pub volumes: Arc<PodVolumes>,
    /// The Pod's ConfigMaps and Secrets.
    pub objects: Arc<PodObjects>,
}

/// An ephemeral container's `targetContainerName` names no current container.
#[derive(Debug, Clone, thiserror::Error)]
#[error("unable to find target container {0}")]
pub struct TargetNotFound(pub String);

/// The cause of a `CreateContainerConfigError`.
#[derive(Debug, thiserror::Error)]
enum ContainerConfigError {
    #[error(transparent)]
    NonRoot(#[from] NonRootError),
    #[error(transparent)]
    Environment(#[from] EnvironmentError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    SubPath(#[from] SubPathError),
    #[error(transparent)]
    ImageMount(#[from] ImageMountError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Target(#[from] TargetNotFound),
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error(transparent)]
    UserNamespace(io::Error),
}

/// A failed container start, reported as the container's waiting reason.
#[derive(Debug, Clone)]
pub struct StartError {
    /// The step that failed.
    pub reason: WaitingReason,
    /// The message of the waiting state.
    pub message: String,
    /// Set if the runtime was unreachable rather than returning an error.
    pub runtime_outage: Option<RuntimeOutage>,
    /// The exited container, if the failed start left one.
    pub ended: Option<Box<ObservedContainer>>,
}

/// When the runtime became unreachable, relative to a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeOutage {
    /// It was already down.
    Before,
    /// It went down during the call, possibly because of it.
    During,
}

impl StartError {
    fn new(reason: WaitingReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), runtime_outage: None, ended: None }
    }

    fn from_status(reason: WaitingReason, status: &tonic::Status) -> Self {
        let runtime_outage = match status.code() {
            tonic::Code::Unavailable => Some(RuntimeOutage::Before),
            // Only client-side errors have a source. A broken connection can have any status code.
            _ => status.source().map(|_| RuntimeOutage::During),
        };
        Self { runtime_outage, ..Self::new(reason, status.message()) }
    }
}

/// Starts a container and returns its status.
pub async fn start(
    context: &Context,
    start: StartRequest,
    observer: Observer,
) -> Result<ObservedContainer, StartError> {
    let pod = &start.pod;
    let Some((container, _)) = pod.find_container(&start.container) else {
        return Err(StartError::new(
            WaitingReason::CreateContainerConfigError,
            "the container is no longer in the pod spec",
        ));
    };
    let run = StartCall {
        cri: context.cri.clone(),
        recorder: context.recorder.clone(),
        pod: pod.clone(),
        sandbox: start.sandbox.id.clone(),
        container: container.name.clone(),
        image: start.image.clone(),
    };
    let id = match create(context, &start, &container).await {
        Ok(id) => id,
        Err(error) => return Err(Box::pin(run.failed(error)).await),
    };

    // Use a separate task so that the event is recorded even if the container exits, and the Pod terminates, before the
    // runtime responds.
    let started = tokio::spawn(run.run(id.clone())).await;
    started.unwrap_or_else(|error| Err(StartError::new(WaitingReason::RunContainerError, error.to_string())))?;

    if let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref()) {
        let target = Target::over_network(id.as_str(), start.sandbox.ips.first().cloned().unwrap_or_default());
        let limit = Duration::from_secs(60);
        if let Err(cause) = Box::pin(super::stop::run_hook(context, &container, hook, target, limit)).await {
            // The hook's output may contain secrets, so it appears only in the status and not in the event.
            let message = "PostStartHook failed";
            context.recorder.container(pod, &container.name, Severity::Warning, "FailedPostStartHook", message);
            let grace = pod.termination_grace_seconds();
            let _ = super::stop::stop_container(context, pod, &container.name, &id, grace, "FailedPostStartHook").await;
            let status = status_of(context, &start.sandbox.id, &id).await.ok().flatten();
            let ended = status.filter(|status| status.phase == Phase::Exited).map(Box::new);
            return Err(StartError { ended, ..StartError::new(WaitingReason::PostStartHookError, cause.to_string()) });
        }
    }

    let has_started = |known: &&ObservedContainer| known.id == id && known.phase >= Phase::Running;
    if let Some(container) = observer.wait_for(|pod| pod.containers.iter().find(has_started)).await {
        return Ok(container);
    }

    let running = status_of(context, &start.sandbox.id, &id).await;
    let running = running.map_err(|status| StartError::from_status(WaitingReason::RunContainerError, &status))?;
    running.ok_or_else(|| {
        StartError::new(WaitingReason::RunContainerError, "the container exited and was removed immediately")
    })
}

/// Creates the container and returns its ID.
async fn create(context: &Context, start: &StartRequest, container: &Container) -> Result<ContainerId, StartError> {
    let pod = &start.pod;
    let root = &context.config.root_dir;
    let config_error =
        |error: ContainerConfigError| StartError::new(WaitingReason::CreateContainerConfigError, error.to_string());

    // A static Pod must start without an API server.
    if !pod.is_static() {
        context.services.synced().await;
    }
    let services = context.services.variables(pod);

    let mut deferral = start.volumes.deferral.as_ref();
    let created = loop {
        let mut config = configure(context, start, container, &services.env).await.map_err(config_error)?;
        let mut sandbox_config = sandbox_config(pod, start.sandbox.attempt, root, context.pod_logs.dir(), &context.dns);
        user_namespace::apply_to_container(root, pod, &mut config, &mut sandbox_config)
            .map_err(|error| config_error(ContainerConfigError::UserNamespace(error)))?;

        let created =
            service_env::create_container(context, &start.sandbox.id, config, sandbox_config, &services).await;
        let needs_volumes = created.as_ref().is_err_and(|status| Reason::VolumesRequired.matches(status));
        match deferral.take().filter(|_| needs_volumes) {
            Some(deferral) => Box::pin(write_deferred_volumes(context, deferral, pod)).await?,
            None => break created,
        }
    };
    let id = created.map_err(|status| StartError::from_status(WaitingReason::CreateContainerError, &status))?;
    context.recorder.container(pod, &container.name, Severity::Normal, "Created", "Container created");
    Ok(ContainerId(id))
}

/// Retries until the volumes are written. A failed disk fails the start instead, so that the worker can evict the Pod.
async fn write_deferred_volumes(context: &Context, deferral: &Deferral, pod: &Pod) -> Result<(), StartError> {
    if context.volumes.write_deferred(pod).await.is_ok() {
        return Ok(());
    }

    context.disk_health.suspect();
    tokio::select! {
        () = deferral.write_with_retries(&context.volumes, pod) => Ok(()),
        fault = context.disk_health.wait_for_fault() => {
            Err(StartError::new(WaitingReason::CreateContainerError, fault))
        }
    }
}

/// The state of a `StartContainer` call, which can outlive the Pod worker.
struct StartCall {
    cri: cri::Clients,
    recorder: Recorder,
    pod: Arc<Pod>,
    sandbox: String,
    container: String,
    image: String,
}

impl StartCall {
    /// Starts the created container and records an event with the result.
    async fn run(self, ContainerId(id): ContainerId) -> Result<(), StartError> {
        let mut runtime = self.cri.runtime.clone();
        let status = match runtime.start_container(v1::StartContainerRequest { container_id: id.clone() }).await {
            Ok(response) => {
                let events = cri::start_events::decode(response.metadata());
                let message = started_message(&events);
                self.recorder.container(&self.pod, &self.container, Severity::Normal, "Started", message);
                for event in events.into_iter().filter(|event| event.is_warning) {
                    self.recorder.runtime_event(&self.pod, &self.container, event);
                }
                return Ok(());
            }
            Err(status) => status,
        };

        let mut error = self.failed(StartError::from_status(WaitingReason::RunContainerError, &status)).await;
        let request = v1::ContainerStatusRequest { container_id: id.clone(), verbose: false };
        let current = runtime.container_status(request).await.ok().and_then(|response| response.into_inner().status);
        let ended = current.filter(|current| current.state() == v1::ContainerState::ContainerExited);
        error.ended = ended.and_then(|ended| ObservedContainer::from_cri(&self.sandbox, &ended)).map(Box::new);
        if error.ended.is_none() {
            // The container never ran, and would block the next attempt.
            let _ = runtime.remove_container(v1::RemoveContainerRequest { container_id: id }).await;
        }
        Err(error)
    }

    /// Records a `Failed` event, unless the runtime was unreachable.
    async fn failed(&self, mut error: StartError) -> StartError {
        if error.runtime_outage.is_none() {
            error.message = wasm_image::explain(&self.cri, &self.image, error.message).await;
            let message = format!("Error: {}", error.message);
            self.recorder.container(&self.pod, &self.container, Severity::Warning, "Failed", message);
        }
        error
    }
}

/// Appends the runtime's normal events to Kubernetes' message, because each Event of its own would cost a write.
fn started_message(events: &[StartEvent]) -> String {
    let details = events.iter().filter(|event| !event.is_warning).map(|event| event.message.as_str());
    std::iter::once("Container started").chain(details).collect::<Vec<_>>().join(". ")
}

/// Fetches a container's status. Returns `None` if it does not exist.
pub async fn status_of(
    context: &Context,
    sandbox_id: &str,
    id: &ContainerId,
) -> Result<Option<ObservedContainer>, tonic::Status> {
    let request = v1::ContainerStatusRequest { container_id: id.to_string(), verbose: false };
    match context.cri.runtime.clone().container_status(request).await {
        Ok(response) => {
            let status = response.into_inner().status;
            Ok(status.and_then(|status| ObservedContainer::from_cri(sandbox_id, &status)))
        }
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

async fn configure(
    context: &Context,
    start: &StartRequest,
    container: &Container,
    services: &ServiceEnv,
) -> Result<v1::ContainerConfig, ContainerConfigError> {
    let pod = &start.pod;
    let root = &context.config.root_dir;
    super::non_root::check(context, pod, container, &start.image).await?;

    let node = &context.node;
    let ips = if pod.is_host_network() { node.ips.clone() } else { start.sandbox.ips.clone() };
    let sources = EnvSources { objects: &start.objects, volumes: &start.volumes, services, node, pod_ips: &ips };
    let environment = environment(pod, container, &sources)?;
    let runtime_name = context.runtime_name.load_full();
    let mut mounts = if start.volumes.external.is_empty() {
        mounts(container, &start.volumes, &environment, &runtime_name)?
    } else {
        // Resolving a subPath blocks while a file server is down.
        let container = container.clone();
        let volumes = start.volumes.clone();
        let environment = environment.clone();
        blocking::run(move || mounts(&container, &volumes, &environment, &runtime_name)).await?
    };
    bind_subpaths(&context.cri, &pod_directory(root, pod.uid()), &container.name, &mut mounts).await?;
    mounts.extend(image_mounts(&context.images, container, &start.volumes, &environment).await?);

    let mut config = container_config(ContainerInputs {
        pod,
        container,
        target_id: start.target_id.clone().transpose()?,
        restart_count: start.restart_count,
        image_ref: start.image.clone(),
        environment,
        mounts,
        memory_capacity: context.memory_capacity,
        oom_group: context.oom_group,
        root,
    });
    config.devices = devices(container, &start.volumes)?;
    if context.has_selinux {
        security_modules::label_container(pod, container, &mut config);
    }
    if start.round > 0 {
        config.annotations.insert(restart_rounds::ANNOTATION.to_owned(), start.round.to_string());
    }
    super::files::add(context, pod, container, &start.volumes, &ips, &mut config).await?;
    if requests_devices(pod) {
        Box::pin(context.plugins.devices.configure(pod, container, &mut config)).await?;
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt, net::UnixListener};

    use super::*;

    #[tokio::test]
    async fn runtime_crash_during_call_is_an_outage_not_an_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("cri.sock");
        let listener = UnixListener::bind(&socket).expect("a socket");
        let crashing = async {
            let (mut connection, _) = listener.accept().await.expect("a connection");
            let mut received = Vec::new();
            while !received.ends_with(b"the-id") {
                received.push(connection.read_u8().await.expect("the request"));
            }
        };

        let mut runtime = cri::connect(&socket).runtime;
        let call = runtime.start_container(v1::StartContainerRequest { container_id: "the-id".to_owned() });
        let status = tokio::join!(call, crashing).0.expect_err("no response was sent");
        assert_eq!(
            StartError::from_status(WaitingReason::RunContainerError, &status).runtime_outage,
            Some(RuntimeOutage::During),
            "{status:?}"
        );
        assert_eq!(
            StartError::from_status(WaitingReason::RunContainerError, &tonic::Status::unknown("no")).runtime_outage,
            None
        );
    }

    #[test]
    fn started_event_includes_normal_runtime_events_but_no_warnings() {
        let event =
            |is_warning, message: &str| StartEvent { is_warning, reason: String::new(), message: message.to_owned() };

        assert_eq!(started_message(&[]), "Container started");
        let events = [event(false, "Serving HTTP on port 80"), event(true, "Calls will trap")];
        assert_eq!(started_message(&events), "Container started. Serving HTTP on port 80");
    }
}
