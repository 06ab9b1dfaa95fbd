//! CRI statuses, lists and events of sandboxes and containers.

use std::sync::Arc;

use cri::v1::{self, ContainerEventType, ContainerState, PodSandboxState};
use tonic::Status;

use super::{Container, Lifecycle, Pods, Sandbox, status_ip, table::labels_match};
use crate::records::ExitRecord;

/// A container's CRI state, start time and exit status.
type Phase = (ContainerState, i64, Option<ExitRecord>, Option<Box<cri::health::Health>>);

impl Pods {
    /// Returns the status of a sandbox.
    ///
    /// # Errors
    /// Fails if the sandbox does not exist.
    pub fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus, Status> {
        self.sandbox(id).map(|sandbox| sandbox_status(&sandbox, state(&sandbox)))
    }

    /// Returns the status of a container.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub fn container_status(&self, id: &str) -> Result<v1::ContainerStatus, Status> {
        self.container(id).map(|container| container_status(&container, phase(&container)))
    }

    /// Lists the sandboxes that match `filter`.
    pub fn list_sandboxes(&self, filter: &v1::PodSandboxFilter) -> Vec<v1::PodSandbox> {
        let item = |sandbox: Arc<Sandbox>| {
            let state = state(&sandbox);
            let config = sandbox.record.config();
            let is_match = filter.state.is_none_or(|wanted| wanted.state() == state)
                && labels_match(&filter.label_selector, &config.labels);
            is_match.then(|| v1::PodSandbox {
                id: sandbox.id().to_owned(),
                metadata: config.metadata,
                state: state as i32,
                created_at: sandbox.record.created_at,
                labels: config.labels,
                annotations: config.annotations,
                runtime_handler: sandbox.record.runtime_handler.clone(),
            })
        };
        self.select_sandboxes(&filter.id, &filter.label_selector).into_iter().filter_map(item).collect()
    }

    /// Lists the containers that match `filter`.
    pub fn list_containers(&self, filter: &v1::ContainerFilter) -> Vec<v1::Container> {
        let item = |container: Arc<Container>| {
            let (state, ..) = phase(&container);
            let status = container.record.status();
            let is_match = filter.state.is_none_or(|wanted| wanted.state() == state)
                && labels_match(&filter.label_selector, &status.labels);
            is_match.then(|| v1::Container {
                id: status.id,
                pod_sandbox_id: container.sandbox.id().to_owned(),
                metadata: status.metadata,
                image: status.image,
                image_ref: status.image_ref,
                state: state as i32,
                created_at: status.created_at,
                labels: status.labels,
                annotations: status.annotations,
                image_id: status.image_id,
            })
        };
        let candidates =
            self.table.lock().select_containers(&filter.id, &filter.pod_sandbox_id, &filter.label_selector);
        candidates.into_iter().filter_map(item).collect()
    }

    /// Returns the verbose `info` of the CRI `Status` call.
    pub fn info(&self) -> Vec<(String, String)> {
        let workers = self.workers.describe();
        let guests_max = self.workers.shared_load().engine.map(|usage| usage.slots);
        let table = self.table.lock();
        let addresses = self.ips.in_use();
        let info = serde_json::json!({
            "sandboxes": table.pods.len(),
            "containers": table.containers.len(),
            "addressesInUse": addresses,
            "guestsMax": guests_max,
            "workers": workers,
        });
        vec![("runtime".to_owned(), info.to_string())]
    }

    /// Publishes an event for the container or sandbox `id`, with the current status of its whole Pod.
    pub(super) fn publish(&self, id: &str, sandbox: &Arc<Sandbox>, event_type: ContainerEventType) {
        self.events.publish(|| self.snapshot(id, sandbox, event_type));
    }

    /// Returns one event per sandbox. Each is built when the iterator reaches it.
    pub(crate) fn initial_events(self: Arc<Self>) -> impl ExactSizeIterator<Item = v1::ContainerEventResponse> {
        let sandboxes = self.all_sandboxes().into_iter();
        sandboxes.map(move |sandbox| self.snapshot(sandbox.id(), &sandbox, ContainerEventType::ContainerCreatedEvent)())
    }

    /// Captures the state of a Pod, and returns a function that builds the event from it.
    fn snapshot(
        &self,
        id: &str,
        sandbox: &Arc<Sandbox>,
        event_type: ContainerEventType,
    ) -> impl Fn() -> v1::ContainerEventResponse + Send + Sync + use<> {
        let id = id.to_owned();
        let created_at = self.now();
        let state = state(sandbox);
        let sandbox = sandbox.clone();
        let containers: Vec<_> = self.containers_in(&sandbox).into_iter().map(|it| (phase(&it), it)).collect();

        move || v1::ContainerEventResponse {
            container_id: id.clone(),
            container_event_type: event_type as i32,
            created_at,
            pod_sandbox_status: Some(sandbox_status(&sandbox, state)),
            containers_statuses: containers.iter().map(|(phase, it)| container_status(it, phase.clone())).collect(),
        }
    }
}

fn state(sandbox: &Sandbox) -> PodSandboxState {
    if sandbox.is_ready() { PodSandboxState::SandboxReady } else { PodSandboxState::SandboxNotready }
}

fn sandbox_status(sandbox: &Sandbox, state: PodSandboxState) -> v1::PodSandboxStatus {
    let record = &sandbox.record;
    let config = sandbox.record.config();
    let options = config.linux.and_then(|linux| linux.security_context?.namespace_options);
    let namespaces = options.map(|options| v1::Namespace { options: Some(options) });

    v1::PodSandboxStatus {
        id: record.id.to_string(),
        metadata: config.metadata,
        state: state as i32,
        created_at: record.created_at,
        network: Some(v1::PodSandboxNetworkStatus {
            ip: status_ip(record.ip),
            additional_ips: Vec::from_iter(record.ipv6.map(|ip| v1::PodIp { ip: ip.to_string() })),
        }),
        linux: Some(v1::LinuxPodSandboxStatus { namespaces }),
        labels: config.labels,
        annotations: config.annotations,
        runtime_handler: record.runtime_handler.clone(),
    }
}

fn container_status(container: &Container, (state, started_at, exit, health): Phase) -> v1::ContainerStatus {
    let mut status = container.record.status();
    if let Some(health) = health {
        health.encode(&mut status.annotations);
    }

    let exit = exit.unwrap_or_default();
    let resources = container.resources.lock().clone();
    v1::ContainerStatus {
        state: state as i32,
        started_at,
        finished_at: exit.at,
        exit_code: exit.code,
        reason: exit.reason,
        message: exit.message,
        resources: resources.map(|linux| v1::ContainerResources { linux: Some(linux), windows: None }),
        ..status
    }
}

fn phase(container: &Container) -> Phase {
    match &*container.state.lock() {
        Lifecycle::Created(_) => (ContainerState::ContainerCreated, 0, None, None),
        Lifecycle::Running { started_at, workload } => {
            let health = workload.wasm().and_then(|wasm| wasm.health());
            (ContainerState::ContainerRunning, *started_at, None, health)
        }
        Lifecycle::Exited { started_at, exit } => {
            (ContainerState::ContainerExited, *started_at, Some(exit.clone()), None)
        }
    }
}
