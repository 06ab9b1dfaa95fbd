//! Starting one container: environment, mounts, then the runtime's two calls and the postStart hook.

use std::{
    error::Error,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use cri::v1;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{
    config::{
        ContainerParts, TERMINATION_MESSAGE_PATH, container_config, log_directory, pod_directory, sandbox_config,
    },
    environment::{Sources, environment},
    objects::PodObjects,
    observed::{ObservedContainer, ObservedSandbox, Phase},
    traits::PodExt,
    users,
};
use crate::{
    context::Context,
    events::{Recorder, Severity},
    probes::Target,
    volumes::{PodVolumes, bind_parts, image_mounts, mounts},
    wasm_image,
};

/// What a start needs.
pub struct Start {
    /// The pod.
    pub pod: Arc<Pod>,
    /// The container's name.
    pub container: String,
    /// The container whose processes it sees, as the runtime calls it, or why there is none.
    pub beside: Option<Result<String, String>>,
    /// How the runtime names its image.
    pub image: String,
    /// How often it was started before.
    pub restart_count: u32,
    /// Where it runs.
    pub sandbox: ObservedSandbox,
    /// The pod's volumes.
    pub volumes: Arc<PodVolumes>,
    /// The pod's ConfigMaps and Secrets.
    pub objects: Arc<PodObjects>,
}

/// Why a container was not started, as its waiting reason.
#[derive(Debug, Clone)]
pub struct StartError {
    /// `CreateContainerConfigError`, `CreateContainerError`, `RunContainerError`, `PostStartHookError`.
    pub reason: &'static str,
    /// What a person reads.
    pub message: String,
    /// The runtime has not answered.
    pub runtime_away: Option<Away>,
    /// What the runtime has of it: a container that has ended.
    pub ended: Option<Box<ObservedContainer>>,
}

/// How a runtime does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Away {
    /// It was not there.
    Before,
    /// It went while it was asked, and perhaps for that reason.
    During,
}

impl StartError {
    fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), runtime_away: None, ended: None }
    }

    fn of_runtime(reason: &'static str, status: &tonic::Status) -> Self {
        let runtime_away = match status.code() {
            tonic::Code::Unavailable => Some(Away::Before),
            // Only what went wrong on this side has a source: a connection that breaks has any code.
            _ => status.source().map(|_| Away::During),
        };
        Self { runtime_away, ..Self::new(reason, status.message()) }
    }
}

/// Starts a container. Returns it as it runs.
pub async fn start(context: &Context, start: Start) -> Result<ObservedContainer, StartError> {
    let pod = &start.pod;
    let Some((container, _)) = pod.find_container(&start.container) else {
        return Err(StartError::new("CreateContainerConfigError", "the container is not in the pod any more"));
    };
    let run = Run {
        cri: context.cri.clone(),
        recorder: context.recorder.clone(),
        pod: pod.clone(),
        sandbox: start.sandbox.id.clone(),
        container: container.name.clone(),
        image: start.image.clone(),
    };
    let id = match create(context, &start, &container).await {
        Ok(id) => id,
        Err(error) => return Err(run.failed(error).await),
    };
    // In a task of its own: a program may end, and its pod with it, before the runtime answers. What happened is told all
    // the same.
    let started = tokio::spawn(run.run(id.clone())).await;
    started.unwrap_or_else(|error| Err(StartError::new("RunContainerError", error.to_string())))?;
    if let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref()) {
        let target = Target { ip: start.sandbox.ips.first().cloned().unwrap_or_default() };
        let limit = Duration::from_secs(60);
        if let Err(why) = super::stop::run_hook(context, &container, &id, hook, &target, limit).await {
            // What the hook wrote may be secret, and is in the status alone.
            let message = "PostStartHook failed";
            context.recorder.container(pod, &container.name, Severity::Warning, "FailedPostStartHook", message);
            let grace = pod.termination_grace_seconds();
            let _ = super::stop::stop_container(context, pod, &container.name, &id, grace, "FailedPostStartHook").await;
            let left = status_of(context, &start.sandbox.id, &id).await.ok().flatten();
            let ended = left.filter(|left| left.phase == Phase::Exited).map(Box::new);
            return Err(StartError { ended, ..StartError::new("PostStartHookError", why) });
        }
    }
    let running = status_of(context, &start.sandbox.id, &id).await;
    let running = running.map_err(|status| StartError::of_runtime("RunContainerError", &status))?;
    running.ok_or_else(|| StartError::new("RunContainerError", "the container ended and was removed at once"))
}

/// Makes the container. Returns the runtime's id of it.
async fn create(context: &Context, start: &Start, container: &Container) -> Result<String, StartError> {
    let pod = &start.pod;
    let root = &context.config.root_dir;
    let wrong = |message| StartError::new("CreateContainerConfigError", message);
    let mut config = configure(context, start, container).await.map_err(wrong)?;
    let mut sandbox_config = sandbox_config(pod, start.sandbox.attempt, root, &context.dns);
    users::tell(root, pod, &mut config, &mut sandbox_config).map_err(|error| wrong(error.to_string()))?;
    let request = v1::CreateContainerRequest {
        pod_sandbox_id: start.sandbox.id.clone(),
        config: Some(config),
        sandbox_config: Some(sandbox_config),
    };
    let created = context.cri.runtime.clone().create_container(request).await;
    let id =
        created.map_err(|status| StartError::of_runtime("CreateContainerError", &status))?.into_inner().container_id;
    context.recorder.container(pod, &container.name, Severity::Normal, "Created", "Container created");
    Ok(id)
}

/// What a start needs that goes on without the pod's worker.
struct Run {
    cri: cri::Clients,
    recorder: Recorder,
    pod: Arc<Pod>,
    sandbox: String,
    container: String,
    image: String,
}

impl Run {
    /// Has the runtime run what it made, and says how that went.
    async fn run(self, id: String) -> Result<(), StartError> {
        let mut runtime = self.cri.runtime.clone();
        let Err(status) = runtime.start_container(v1::StartContainerRequest { container_id: id.clone() }).await else {
            self.recorder.container(&self.pod, &self.container, Severity::Normal, "Started", "Container started");
            return Ok(());
        };
        let mut error = self.failed(StartError::of_runtime("RunContainerError", &status)).await;
        let request = v1::ContainerStatusRequest { container_id: id.clone(), verbose: false };
        let seen = runtime.container_status(request).await.ok().and_then(|answer| answer.into_inner().status);
        let ended = seen.filter(|seen| seen.state() == v1::ContainerState::ContainerExited);
        error.ended = ended.and_then(|ended| ObservedContainer::from_cri(&self.sandbox, &ended)).map(Box::new);
        if error.ended.is_none() {
            // It never ran: its record would only be in the way.
            let _ = runtime.remove_container(v1::RemoveContainerRequest { container_id: id }).await;
        }
        Err(error)
    }

    /// Says why it was not started.
    async fn failed(&self, mut error: StartError) -> StartError {
        if error.runtime_away.is_none() {
            error.message = wasm_image::explain(&self.cri, &self.image, error.message).await;
            let message = format!("Error: {}", error.message);
            self.recorder.container(&self.pod, &self.container, Severity::Warning, "Failed", message);
        }
        error
    }
}

/// The container as the runtime has it now.
pub async fn status_of(
    context: &Context,
    sandbox_id: &str,
    id: &str,
) -> Result<Option<ObservedContainer>, tonic::Status> {
    let request = v1::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
    match context.cri.runtime.clone().container_status(request).await {
        Ok(answer) => {
            let status = answer.into_inner().status;
            Ok(status.and_then(|status| ObservedContainer::from_cri(sandbox_id, &status)))
        }
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

async fn configure(context: &Context, start: &Start, container: &Container) -> Result<v1::ContainerConfig, String> {
    let pod = &start.pod;
    let root = &context.config.root_dir;
    super::non_root::check(context, pod, container, &start.image).await?;
    // A static pod runs without an API server too, and has then no variables of Services.
    let services = match pod.is_static() {
        true => context.services.known_from(pod.namespace()),
        false => context.services.seen_from(pod.namespace()).await,
    };
    let node = context.node.load_full();
    let ips = if pod.is_host_network() { vec![node.ip.clone()] } else { start.sandbox.ips.clone() };
    let sources = Sources { objects: &start.objects, services: &services, node: &node, pod_ips: &ips };
    let environment = environment(pod, container, &sources).map_err(|error| error.to_string())?;
    let runtime_name = context.runtime_name.load();
    let mounts = mounts(container, &start.volumes, &environment, &runtime_name);
    let mut mounts = mounts.map_err(|error| error.to_string())?;
    bind_parts(&context.cri, &pod_directory(root, pod.uid()), &container.name, &mut mounts).await?;
    mounts.extend(image_mounts(&context.images, container, &start.volumes, &environment).await?);
    let logs = log_directory(root, pod).join(&container.name);
    std::fs::create_dir_all(&logs).map_err(|error| format!("create {}: {error}", logs.display()))?;
    let message_path = container.termination_message_path.as_deref().unwrap_or(TERMINATION_MESSAGE_PATH);
    if !message_path.is_empty() {
        let host_path = termination_file(context, pod, container, root)?;
        mounts.push(v1::Mount {
            container_path: message_path.to_owned(),
            host_path: host_path.to_string_lossy().into_owned(),
            ..Default::default()
        });
    }
    super::hosts::mount(root, pod, &ips, &context.config.cluster_domain, &mut mounts)
        .map_err(|error| format!("write the pod's hosts file: {error}"))?;
    Ok(container_config(ContainerParts {
        pod,
        container,
        beside: start.beside.clone().transpose()?,
        restart_count: start.restart_count,
        image_ref: start.image.clone(),
        environment,
        mounts,
        memory_capacity: context.memory_capacity,
        root,
    }))
}

/// An empty file for the termination message; each instance of a container has its own.
fn termination_file(context: &Context, pod: &Pod, container: &Container, root: &Path) -> Result<PathBuf, String> {
    let mut random = [0; 4];
    context.config.entropy.fill(&mut random);
    let folder = pod_directory(root, pod.uid()).join("containers").join(&container.name);
    let path = folder.join(hex::encode(random));
    let make = || {
        std::fs::create_dir_all(&folder)?;
        std::fs::File::create(&path)?;
        // The guest may run as somebody else.
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666))
    };
    make().map_err(|error| format!("create {}: {error}", path.display()))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt, net::UnixListener};

    use super::*;

    #[tokio::test]
    async fn a_runtime_that_dies_during_a_call_is_away_and_has_refused_nothing() {
        let folder = tempfile::tempdir().expect("a folder");
        let socket = folder.path().join("cri.sock");
        let listener = UnixListener::bind(&socket).expect("a socket");
        let dying = async {
            let (mut connection, _) = listener.accept().await.expect("it is called");
            let mut heard = Vec::new();
            while !heard.ends_with(b"the-id") {
                heard.push(connection.read_u8().await.expect("the call comes"));
            }
        };
        let mut runtime = cri::connect(&socket).runtime;
        let call = runtime.start_container(v1::StartContainerRequest { container_id: "the-id".to_owned() });
        let status = tokio::join!(call, dying).0.expect_err("nobody has answered");
        assert_eq!(StartError::of_runtime("RunContainerError", &status).runtime_away, Some(Away::During), "{status:?}");
        assert_eq!(StartError::of_runtime("RunContainerError", &tonic::Status::unknown("no")).runtime_away, None);
    }
}
