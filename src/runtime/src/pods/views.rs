//! CRI statuses, lists and events of sandboxes and containers.

use cri::v1::{self, ContainerEventType, ContainerState, PodSandboxState};
use tonic::Status;

use super::{Container, Lifecycle, Pods, Sandbox, filter, status_ip};

impl Pods {
    /// Returns the status of a sandbox.
    ///
    /// # Errors
    /// Fails if the sandbox does not exist.
    pub fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus, Status> {
        self.sandbox(id).map(|sandbox| sandbox_status(&sandbox))
    }

    /// Returns the status of a container.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub fn container_status(&self, id: &str) -> Result<v1::ContainerStatus, Status> {
        self.container(id).map(|container| container_status(&container))
    }

    /// Lists the sandboxes that match `filter`.
    pub fn list_sandboxes(&self, filter: &v1::PodSandboxFilter) -> Vec<v1::PodSandbox> {
        let table = self.table.lock();
        table
            .candidates(Some(&filter.label_selector))
            .map(|pod| &pod.sandbox)
            .filter(|sandbox| filter::sandbox(filter, sandbox.id(), state(sandbox), &sandbox.record.config.labels))
            .map(|sandbox| v1::PodSandbox {
                id: sandbox.id().to_owned(),
                metadata: sandbox.record.config.metadata.clone(),
                state: state(sandbox) as i32,
                created_at: sandbox.record.created_at,
                labels: sandbox.record.config.labels.clone(),
                annotations: sandbox.record.config.annotations.clone(),
                runtime_handler: sandbox.record.runtime_handler.clone(),
            })
            .collect()
    }

    /// Lists the containers that match `filter`.
    pub fn list_containers(&self, filter: &v1::ContainerFilter) -> Vec<v1::Container> {
        let table = self.table.lock();
        table
            .candidates(Some(&filter.label_selector))
            .flat_map(|pod| &pod.containers)
            .filter_map(|container| {
                let (state, ..) = cri_state(container);
                let (sandbox, record) = (container.sandbox.id(), &container.record);
                filter::container(filter, container.id(), sandbox, state, &record.labels).then(|| v1::Container {
                    id: record.id.clone(),
                    pod_sandbox_id: sandbox.to_owned(),
                    metadata: Some(record.metadata.clone()),
                    image: Some(record.image.clone()),
                    image_ref: record.image_ref.clone(),
                    state: state as i32,
                    created_at: record.created_at,
                    labels: record.labels.clone(),
                    annotations: record.annotations.clone(),
                    image_id: record.image_id.clone(),
                })
            })
            .collect()
    }

    /// Returns the verbose `info` of the CRI `Status` call.
    pub fn info(&self) -> Vec<(String, String)> {
        let table = self.table.lock();
        let addresses = self.ips.in_use();
        let info = serde_json::json!({
            "sandboxes": table.pods.len(),
            "containers": table.containers.len(),
            "addressesInUse": addresses,
            "guestsMax": self.wasm.usage().map(|usage| usage.slots),
        });
        vec![("runtime".to_owned(), info.to_string())]
    }

    /// Publishes an event for the container or sandbox `id`, with the current status of its whole Pod.
    pub(super) fn publish(&self, id: &str, sandbox: &Sandbox, event_type: ContainerEventType) {
        self.events.publish(|| v1::ContainerEventResponse {
            container_id: id.to_owned(),
            container_event_type: event_type as i32,
            created_at: self.now(),
            pod_sandbox_status: Some(sandbox_status(sandbox)),
            containers_statuses: self
                .containers_in(sandbox)
                .iter()
                .map(|container| container_status(container))
                .collect(),
        });
    }
}

fn state(sandbox: &Sandbox) -> PodSandboxState {
    if sandbox.is_ready() { PodSandboxState::SandboxReady } else { PodSandboxState::SandboxNotready }
}

fn sandbox_status(sandbox: &Sandbox) -> v1::PodSandboxStatus {
    let record = &sandbox.record;
    let namespaces = record
        .config
        .linux
        .as_ref()
        .and_then(|linux| linux.security_context.as_ref()?.namespace_options.clone())
        .map(|options| v1::Namespace { options: Some(options) });

    v1::PodSandboxStatus {
        id: record.id.clone(),
        metadata: record.config.metadata.clone(),
        state: state(sandbox) as i32,
        created_at: record.created_at,
        network: Some(v1::PodSandboxNetworkStatus {
            ip: status_ip(record.ip),
            additional_ips: Vec::from_iter(record.ipv6.map(|ip| v1::PodIp { ip: ip.to_string() })),
        }),
        linux: Some(v1::LinuxPodSandboxStatus { namespaces }),
        labels: record.config.labels.clone(),
        annotations: record.config.annotations.clone(),
        runtime_handler: record.runtime_handler.clone(),
    }
}

fn container_status(container: &Container) -> v1::ContainerStatus {
    let (state, started_at, exit) = cri_state(container);
    let (record, exit) = (&container.record, exit.unwrap_or_default());
    v1::ContainerStatus {
        id: record.id.clone(),
        metadata: Some(record.metadata.clone()),
        state: state as i32,
        created_at: record.created_at,
        started_at,
        finished_at: exit.at,
        exit_code: exit.code,
        image: Some(record.image.clone()),
        image_ref: record.image_ref.clone(),
        reason: exit.reason,
        message: exit.message,
        labels: record.labels.clone(),
        annotations: record.annotations.clone(),
        mounts: record.mounts.clone(),
        log_path: record.log_path.clone(),
        resources: container
            .resources
            .lock()
            .clone()
            .map(|linux| v1::ContainerResources { linux: Some(linux), windows: None }),
        image_id: record.image_id.clone(),
        user: None,
    }
}

/// Returns a container's CRI state, start time and exit status.
fn cri_state(container: &Container) -> (ContainerState, i64, Option<crate::records::ExitRecord>) {
    match &*container.state.lock() {
        Lifecycle::Created(_) => (ContainerState::ContainerCreated, 0, None),
        Lifecycle::Running { started_at, .. } => (ContainerState::ContainerRunning, *started_at, None),
        Lifecycle::Exited { started_at, exit } => (ContainerState::ContainerExited, *started_at, Some(exit.clone())),
    }
}
