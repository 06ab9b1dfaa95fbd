//! Container creation. The image decides which runtime runs the container.

use std::{
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
};

use cni::Namespace;
use component_base::blocking;
use cri::{
    namespaces::pid_target,
    reason::Reason,
    v1::{self, ContainerEventType as Event},
};
use images::{IdMapping, ImageError, LinuxImage, ResolvedImage, WasmImage};
use runtime_ipc::{
    deferred_files::{DeferredFiles, MANAGED_LOG},
    image_signature::VALIDATION_FAILED,
    service_env::ServiceEnv,
};
use runtime_oci::{ContainerSpec, cdi::ContainerEdits};
use tonic::Status;

use super::{
    CompactContainer, Container, Lifecycle, Pods, Sandbox,
    containers::{failed, running},
    network::{forward_localhost_port, user_range},
    reserved,
    writable_layers::Assignment,
};
use crate::{
    cdi, deferred_files, nvidia,
    records::ContainerRecord,
    spec::{linux_image, with_service_env},
    supervisor::{ContainerParts, WasmContainer},
    validation::check_container,
    workload::{Workload, linux_status},
};

/// The inputs of [`Pods::create_wasm`].
pub(super) struct WasmInputs {
    pub record: Arc<CompactContainer>,
    pub config: v1::ContainerConfig,
    pub image: WasmImage,
    pub service_env: ServiceEnv,
    pub deferred: DeferredFiles,
    /// The result of [`Pods::network_for`].
    pub network: Option<Arc<Namespace>>,
}

impl Pods {
    /// Creates a container: loads or mounts its image, prepares its files and records it. Returns its ID.
    ///
    /// # Errors
    /// Fails if the sandbox or image does not exist, or the config is unsupported.
    pub async fn create_container(
        self: &Arc<Self>,
        sandbox_id: &str,
        mut config: v1::ContainerConfig,
    ) -> Result<String, Status> {
        self.check_serving()?;
        let sandbox = self.sandbox(sandbox_id)?;
        if !sandbox.is_ready() {
            return Err(Status::failed_precondition(format!("sandbox {} is stopped", sandbox.id())));
        }

        let Some(metadata) = config.metadata.clone() else {
            return Err(Status::invalid_argument("the container has no metadata"));
        };
        let requested = config.image.clone().unwrap_or_default();

        if let Some(existing) =
            self.containers_in(&sandbox).iter().find(|existing| existing.record.metadata == metadata)
        {
            let v1::ContainerMetadata { name, attempt } = metadata;
            let pod = &sandbox.record.metadata;
            let name = format!("{name}_{}_{}_{}_{attempt}", pod.name, pod.namespace, pod.uid);
            return Err(reserved("container", &name, existing.id()));
        }

        if sandbox.record.runtime_handler == nvidia::HANDLER {
            let image_env = match self.images.resolve(&requested.image).await.map_err(image_status_error)? {
                ResolvedImage::Linux(image) => image.config.env,
                ResolvedImage::Wasm(_) => Vec::new(),
            };
            nvidia::request_devices(&mut config, &image_env)?;
        }

        let edits = cdi::inject(&self.cdi_dirs, &mut config).await?;
        // The mounts of image volumes cannot be set up a second time.
        let mut resumable_config = config.mounts.iter().all(|mount| mount.image.is_none()).then(|| config.clone());
        let service_env = self.service_envs.take(&mut config.annotations);
        let service_env = service_env
            .map_err(|error| Reason::UnknownServiceEnv.attach(Status::failed_precondition(error.to_string())))?;

        let id = self.generate_id();
        let image_guard = self.protect_images(&id, &config);
        let image = self.images.resolve(&requested.image).await.map_err(image_status_error)?;
        if matches!(image, ResolvedImage::Wasm(_)) {
            let devices = cdi::wasm_devices(&edits)?;
            // A resumed container keeps its devices, even if their specs have been deleted.
            for config in resumable_config.iter_mut().chain([&mut config]) {
                config.devices.extend_from_slice(&devices);
            }
        }

        let layer = self.assign_layer(&sandbox, &mut config, &image).await.map_err(layer_status)?;
        let deferred = deferred_files::take(&mut config, sandbox.uid(), matches!(image, ResolvedImage::Linux(_)))?;
        if matches!(image, ResolvedImage::Linux(_)) && !self.linux_pod(&sandbox).limits_logs() {
            // Without the annotation, the kubelet rotates the log.
            config.annotations.remove(MANAGED_LOG);
        }

        let sandbox_config = sandbox.record.config();
        let log_path = log_path(&sandbox_config, &config.log_path);
        let image_record = image.record();
        let mut record = ContainerRecord {
            id: id.clone(),
            metadata,
            image: v1::ImageSpec {
                image: image_record.tags.first().cloned().unwrap_or_else(|| requested.image.clone()),
                ..requested
            },
            image_ref: image_record.digests.first().cloned().unwrap_or_else(|| image_record.id.to_string()),
            image_id: image_record.id.to_string(),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            mounts: config.mounts.clone(),
            log_path: log_path.as_ref().map(|path| path.to_string_lossy().into_owned()).unwrap_or_default(),
            resources: config.linux.as_ref().and_then(|linux| linux.resources.clone()),
            created_at: self.now(),
            sealed_config: Vec::new(),
            user: None,
        };

        let network = self.network_for(&sandbox, matches!(image, ResolvedImage::Linux(_))).await?;
        let pods = self.clone();
        let create = async move {
            let _image_guard = image_guard;
            // The next container of the app must find this one in the table.
            let layer = layer.map(Arc::new);
            let workload = match image {
                ResolvedImage::Linux(image) => {
                    config.envs = with_service_env(std::mem::take(&mut config.envs), &service_env);
                    let pods = pods.clone();
                    let sandbox = sandbox.clone();
                    let id = id.clone();
                    let layer = layer.clone();
                    blocking::run(move || {
                        forward_localhost_port(&sandbox, network.as_deref())?;
                        pods.mount_image_volumes(&sandbox, &id, &mut config, network.as_deref())?;
                        pods.create_linux(
                            &sandbox,
                            &id,
                            (config, &edits),
                            (&image, layer.as_deref()),
                            network,
                            log_path,
                        )
                    })
                    .await
                }
                ResolvedImage::Wasm(image) => {
                    let record = Arc::new(CompactContainer::new(record.clone()));
                    let inputs =
                        WasmInputs { record, config, image, service_env: service_env.clone(), deferred, network };
                    pods.create_wasm_with_image_volumes(&sandbox, inputs).await.map(Workload::Wasm)
                }
            };

            let container_result = workload.and_then(|workload| {
                if let Some(config) = resumable_config.filter(|_| workload.is_resumable()) {
                    let namespace = &sandbox.record.metadata.namespace;
                    record.sealed_config =
                        pods.sealed_configs.seal(&record, config, namespace, &service_env).unwrap_or_default();
                }
                if let Workload::Linux(container) = &workload {
                    record.user = container.user().cloned();
                }
                pods.records.create_container(sandbox.id(), &record).map_err(failed)?;
                Ok(Container::new(record, sandbox.clone(), Lifecycle::Created(Arc::new(workload))))
            });

            let registered = container_result.and_then(|container| pods.register(container));
            if registered.is_err() {
                blocking::run(move || pods.discard(sandbox.id(), &id)).await;
            }
            registered
        };

        // It completes even if the request is cancelled. Shutdown does not wait for it, since a file server may block it.
        tokio::spawn(create).await.unwrap_or_else(|error| Err(Status::internal(error.to_string())))
    }

    fn mount_image_volumes(
        &self,
        sandbox: &Sandbox,
        id: &str,
        config: &mut v1::ContainerConfig,
        network: Option<&Namespace>,
    ) -> Result<(), Status> {
        let user_namespace = open_user_namespace(&sandbox.record.config(), network)?;
        let dir = self.records.container_dir(sandbox.id(), id);
        self.mount_images(&dir, config, user_namespace.as_ref().map(PodUserNamespace::id_mapping))
    }

    async fn create_wasm_with_image_volumes(
        self: &Arc<Self>,
        sandbox: &Arc<Sandbox>,
        mut inputs: WasmInputs,
    ) -> Result<Arc<WasmContainer>, Status> {
        if inputs.config.mounts.iter().any(|mount| mount.image.is_some()) {
            let pods = self.clone();
            let sandbox = sandbox.clone();
            inputs = blocking::run(move || {
                let WasmInputs { record, config, network, .. } = &mut inputs;
                pods.mount_image_volumes(&sandbox, &record.id, config, network.as_deref()).map(|()| inputs)
            })
            .await?;
        }
        self.create_wasm(sandbox, inputs).await
    }

    pub(super) async fn create_wasm(
        &self,
        sandbox: &Sandbox,
        inputs: WasmInputs,
    ) -> Result<Arc<WasmContainer>, Status> {
        let WasmInputs { record, config, image, service_env, deferred, network } = inputs;
        let sandbox_config = sandbox.record.config();
        user_range(&sandbox_config)?;
        check_container(&config, &sandbox_config).map_err(|error| Status::failed_precondition(error.to_string()))?;

        let has_services = service_env.service_count() > 0;
        let service_env_version =
            has_services.then(|| self.service_envs.version_of(&service_env, || self.generate_id()));
        let parts = ContainerParts {
            sandbox: sandbox.record.clone(),
            sandbox_config,
            network: self.guest_network(sandbox, network),
            record,
            config,
            image,
            deferred,
            service_env,
            service_env_version,
        };
        self.workers.create(parts).await
    }

    fn create_linux(
        &self,
        sandbox: &Sandbox,
        id: &str,
        (mut config, edits): (v1::ContainerConfig, &ContainerEdits),
        (image, layer): (&LinuxImage, Option<&Assignment>),
        network: Option<Arc<Namespace>>,
        log_path: Option<PathBuf>,
    ) -> Result<Workload, Status> {
        self.check_target(sandbox, &config)?;
        let pod = self.linux_pod(sandbox);
        if let Some(network) = &network {
            pod.set_network(network.clone(), sandbox.record.ip);
        }

        // The last mount is the layer, which becomes a part of the root.
        config.mounts.pop_if(|_| layer.is_some());
        // Validate before mounting anything.
        pod.check(&config).map_err(linux_status)?;
        let log_limits = deferred_files::log_limits(&config.annotations)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let dir = self.records.container_dir(sandbox.id(), id);
        let user_namespace = open_user_namespace(&sandbox.record.config(), network.as_deref())?;
        let owners = user_namespace.as_ref().map(PodUserNamespace::id_mapping);
        let mounts: Vec<_> = config.mounts.iter().map(|mount| Path::new(&mount.container_path)).collect();
        let (root, volumes) = if let Some(layer) = layer {
            // An anonymous volume would take files out of the layer.
            (layer.mount(&self.images, image, &dir, &mounts, owners).map_err(layer_status)?, Vec::new())
        } else {
            let root = self.images.mount_root(image, &dir, owners).map_err(image_status_error)?;
            let volumes = self.images.anonymous_volumes(image, &root, &dir, &mounts).map_err(image_status_error)?;
            (root, volumes)
        };
        config.mounts.extend(volumes.iter().map(|volume| v1::Mount {
            container_path: volume.container_path.clone(),
            host_path: volume.host_path.to_string_lossy().into_owned(),
            ..Default::default()
        }));

        let image = &linux_image(&image.config);
        let spec = ContainerSpec { id, root: &root, image, config: &config, edits, log_path, log_limits };
        let container = pod.create(&spec).map_err(linux_status)?;

        // Only now does the root have the working directory, which may be in a volume.
        let root_id = owners.map_or(0, |owners| owners.root);
        volumes.iter().try_for_each(|volume| volume.create(root_id)).map_err(image_status_error)?;
        Ok(Workload::Linux(container))
    }

    /// Checks that the target of an ephemeral container is a running Linux container of the same Pod.
    fn check_target(&self, sandbox: &Sandbox, config: &v1::ContainerConfig) -> Result<(), Status> {
        let Some(target) = pid_target(config) else { return Ok(()) };
        let target = self.container(target).ok().filter(|target| target.sandbox.id() == sandbox.id());
        let target = target.ok_or_else(|| Status::not_found("the target container is not in this pod"))?;
        match &*running(&target)? {
            Workload::Linux(_) => Ok(()),
            Workload::Wasm(_) => Err(Status::failed_precondition(format!(
                "ephemeralContainers[].targetContainerName is not available here: {} is a WebAssembly container, which has no \
                 PID namespace to join",
                target.record.metadata.name
            ))),
        }
    }

    /// Adds a created container to the table, unless its sandbox was stopped meanwhile.
    fn register(self: &Arc<Self>, container: Arc<Container>) -> Result<String, Status> {
        let id = container.id().to_owned();
        let registered = {
            let mut table = self.table.lock();
            let is_live = container.sandbox.is_ready() && table.pods.contains_key(container.sandbox.id());
            if is_live {
                table.insert_container(container.clone());
            }
            is_live
        };
        if !registered {
            return Err(Status::failed_precondition(format!("sandbox {} was stopped", container.sandbox.id())));
        }

        self.publish(&id, &container.sandbox, Event::ContainerCreatedEvent);
        // The recovery from a crash has not found it in the table.
        let lost = container.state.lock().wasm().filter(|wasm| wasm.crash().is_some()).cloned();
        if let Some(wasm) = lost {
            self.catch_up_with_worker(&wasm);
        }
        Ok(id)
    }

    fn discard(&self, sandbox: &str, id: &str) {
        if let Err(error) = self.records.remove_container_files(sandbox, id) {
            tracing::warn!(%error, container = id, "failed to remove container files; retrying at next startup");
        }
    }
}

/// A Pod's user namespace and the host UID of its root.
struct PodUserNamespace {
    users: OwnedFd,
    root: u32,
}

impl PodUserNamespace {
    fn id_mapping(&self) -> IdMapping<'_> {
        IdMapping { users: self.users.as_fd(), root: self.root }
    }
}

/// Opens the Pod's user namespace through its network namespace, if it has both. Wasm guests in the node's network
/// namespace have none, and their files are owned by host root.
fn open_user_namespace(
    config: &v1::PodSandboxConfig,
    network: Option<&Namespace>,
) -> Result<Option<PodUserNamespace>, Status> {
    let (Some(range), Some(network)) = (user_range(config)?, network) else { return Ok(None) };
    let users = network
        .user_namespace()
        .map_err(|error| Status::internal(format!("failed to open the Pod's user namespace: {error}")))?;
    Ok(Some(PodUserNamespace { users, root: range.start }))
}

fn layer_status(error: std::io::Error) -> Status {
    Status::failed_precondition(format!("failed to set up the app's files: {error}"))
}

fn log_path(sandbox: &v1::PodSandboxConfig, path: &str) -> Option<PathBuf> {
    let dir = &sandbox.log_directory;
    (!dir.is_empty() && !path.is_empty()).then(|| PathBuf::from(dir).join(path))
}

/// Converts an image error to a gRPC status.
pub(crate) fn image_status_error(error: ImageError) -> Status {
    let message = error.to_string();
    match error {
        ImageError::InvalidReference { .. } | ImageError::InvalidDigest(_) | ImageError::UnsupportedDigest(_) => {
            Status::invalid_argument(message)
        }
        ImageError::NotFound { .. } | ImageError::Absent { .. } => Status::not_found(message),
        ImageError::Stalled { .. } => Status::deadline_exceeded(message),
        ImageError::WrongDigest { .. } => Status::data_loss(message),
        ImageError::TooLarge { .. } => Status::resource_exhausted(message),
        ImageError::Layout { .. }
        | ImageError::NeedsLinux { .. }
        | ImageError::Used { .. }
        | ImageError::InvalidWasm { .. }
        | ImageError::Spin { .. }
        | ImageError::Package { .. }
        | ImageError::Archive { .. } => Status::failed_precondition(message),
        ImageError::Registry { .. } | ImageError::Connection { .. } => Status::unknown(message),
        // Upstream's kubelet looks for the prefix only in errors with this code.
        ImageError::Signature { .. } | ImageError::StoredSignature { .. } => {
            Status::unknown(format!("{VALIDATION_FAILED}: {message}"))
        }
        ImageError::Compile { .. } | ImageError::Io { .. } => Status::internal(message),
    }
}
