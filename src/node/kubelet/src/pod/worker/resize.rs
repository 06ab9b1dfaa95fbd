//! In-place resize of a Pod's CPU and memory.
//!
//! Desired resources are first allocated, if the node has capacity, and then applied through CRI. Until they are
//! allocated, the worker's copy of the Pod keeps the old resources. Applied resources are recorded in the Pod status,
//! from which a restarted kubelet restores them.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use kubelet_base::{
    events::Severity,
    pod::PodExt,
    quantity,
    resources::{self, PodResources, inherited},
    retry::OPERATION_BACKOFF,
};

use super::{NextSync, Worker};
use crate::{
    allocations::ResizeRejection,
    backoff::Retry,
    pod::{
        actions::Kill,
        observed_pod::{ContainerId, Phase},
        operations::{self, Operation, OperationResult, PodResize, ResizeResult, max_limits},
        records::ContainerRecords,
        resize::{ResizeAction, event_message, resize_action, with_resources},
    },
    status::{ResizeCondition, ResizeStatus},
};

#[derive(Default)]
pub(super) struct Resize {
    /// The desired Pod, while its resources are not yet allocated.
    desired: Option<Arc<Pod>>,
    /// The resources applied to the Pod cgroup.
    pub pod_resources: PodResources,
    pub state: ResizeStatus,
    retry: Retry,
}

impl Resize {
    /// Restores the resize state from the Pod's status. Also returns the Pod with its allocated resources.
    pub fn restore(pod: &Arc<Pod>, records: &mut ContainerRecords) -> (Self, Arc<Pod>) {
        let status = pod.status.iter();
        let statuses = status.flat_map(|status| {
            status.container_statuses.iter().flatten().chain(status.init_container_statuses.iter().flatten())
        });
        let applied: HashMap<_, _> =
            statuses.filter_map(|status| Some((status.name.clone(), status.resources.clone()?))).collect();
        let pod_level = applied_pod_level(pod);
        let allocated = with_resources(pod, pod_level.as_ref(), |name| applied.get(name).cloned());
        let desired = allocated.is_some().then(|| pod.clone());
        let pod = allocated.unwrap_or_else(|| pod.clone());
        for (name, own) in applied {
            records.entry(&name).applied = Some(inherited(&pod, &own));
        }
        (Self { desired, pod_resources: PodResources::of(&pod), ..Self::default() }, pod)
    }

    /// Returns whether no resize awaits allocation.
    pub fn is_settled(&self) -> bool {
        self.desired.is_none()
    }
}

/// Returns the Pod-level resources that an earlier kubelet applied. With overhead, the status includes it and cannot be
/// compared with the spec, so the spec is assumed to be applied.
fn applied_pod_level(pod: &Pod) -> Option<ResourceRequirements> {
    let spec = pod.pod_spec()?;
    let own = spec.resources.as_ref()?;
    let applied = pod.status.as_ref().and_then(|status| status.resources.as_ref());
    let Some(applied) = applied.filter(|_| spec.overhead.is_none()) else { return Some(own.clone()) };
    let of = |own: &Option<BTreeMap<String, Quantity>>, applied: &Option<BTreeMap<String, Quantity>>| {
        let current = |name: &String| applied.as_ref().and_then(|list| list.get(name)).cloned();
        own.clone()
            .map(|list| list.into_iter().map(|(name, own)| (name.clone(), current(&name).unwrap_or(own))).collect())
    };
    let requests = of(&own.requests, &applied.requests);
    let limits = of(&own.limits, &applied.limits);
    Some(ResourceRequirements { requests, limits, ..own.clone() })
}

impl Worker {
    /// Returns `pod` with only its allocated resources. The next sync requests the rest.
    pub(super) fn with_allocated_resources(&mut self, pod: Arc<Pod>) -> Arc<Pod> {
        let current = |name: &str| {
            let (container, _) = self.pod.find_container(name)?;
            Some(container.resources.clone().unwrap_or_default())
        };
        let allocated = with_resources(&pod, self.pod.pod_spec().and_then(|spec| spec.resources.as_ref()), current);
        if allocated.is_none() && self.resize.desired.take().is_some() && self.stage_is_running() {
            // The pending resize was reverted.
            self.context.allocations.allocate(&pod);
            self.resize.state.pending = None;
        }

        let Some(allocated) = allocated else { return pod };
        self.resize.desired = Some(pod);
        allocated
    }

    pub(super) fn sync_resize(&mut self, next_sync: &mut NextSync) {
        self.request_allocation();
        let pod = self.pod.clone();
        let mut changes = Vec::new();
        let mut is_waiting = self.in_flight.contains(&Operation::Resize);
        for container in pod.containers().iter().chain(pod.init_containers()) {
            let name = &container.name;
            is_waiting |= self.containers.is_restarting(name);
            let running = self.observed.current(name).filter(|current| current.phase == Phase::Running);
            let applied = self.containers.get(name).and_then(|record| record.applied.as_ref());
            let (Some(running), Some(applied)) = (running, applied) else { continue };
            if self.in_flight.is_stopping(&running.id) {
                continue;
            }

            let id = running.id.clone();
            let name = name.clone();
            match resize_action(container, applied, &inherited(&pod, &container.resources.clone().unwrap_or_default()))
            {
                ResizeAction::Unchanged => {}
                ResizeAction::InPlace => changes.push(self.container_resize_for(id, container, applied)),
                ResizeAction::Restart => {
                    is_waiting = true;
                    let message = format!("Container {name} resize requires restart");
                    self.kill(Kill { id, name, message, probe: None, restart: true });
                }
            }
        }

        let pod_resize = self.pod_resize_for(is_waiting);
        if !changes.is_empty() || pod_resize.is_some() {
            self.apply(pod_resize, changes, next_sync);
        } else if !is_waiting && let Some(progress) = self.resize.state.progress.take() {
            let message = event_message("completed", &pod, progress.generation, "");
            self.context.recorder.pod(&pod, Severity::Normal, "ResizeCompleted", message);
        }
    }

    fn request_allocation(&mut self) {
        let Some(desired) = self.resize.desired.clone() else { return };
        let mailbox = self.mailbox.clone();
        let result = self.context.allocations.request_resize(&desired, Arc::new(move || mailbox.wake()));
        let generation = desired.metadata.generation.unwrap_or(0);
        let recorder = &self.context.recorder;
        match result {
            Ok(()) => {
                self.resize.state = ResizeStatus {
                    pending: None,
                    progress: Some(ResizeCondition { generation, ..ResizeCondition::default() }),
                };
                self.resize.retry = Retry::default();
                let message = event_message("started", &desired, generation, "");
                recorder.pod(&desired, Severity::Normal, "ResizeStarted", message);
                self.resize.desired = None;
                self.pod = desired;
            }
            Err(ResizeRejection { reason, message }) => {
                let known = self.resize.state.pending.as_ref();
                if known.is_none_or(|known| known.reason != reason || known.generation != generation) {
                    let event = if reason == "Infeasible" { "ResizeInfeasible" } else { "ResizeDeferred" };
                    let text = event_message(reason, &desired, generation, &message);
                    recorder.pod(&desired, Severity::Warning, event, text);
                }
                self.resize.state.pending = Some(ResizeCondition { reason, message, generation });
            }
        }
    }

    /// Returns the update of the Pod cgroup for an allocated resize. While containers `wait` to restart, the limits
    /// cover both the old and the new resources.
    fn pod_resize_for(&self, wait: bool) -> Option<PodResize> {
        self.resize.state.progress.as_ref()?;
        let sandbox = self.observed.sandbox().filter(|sandbox| sandbox.ready)?;
        let PodResources { limits: before, status } = &self.resize.pod_resources;
        let mut after = PodResources::of(&self.pod);
        if wait {
            after = PodResources { limits: max_limits(before, &after.limits), status: status.clone() };
        }
        let changed = after != self.resize.pod_resources;
        changed.then(|| PodResize { sandbox: sandbox.id.clone(), before: before.clone(), after })
    }

    fn container_resize_for(
        &self,
        id: ContainerId,
        container: &Container,
        applied: &ResourceRequirements,
    ) -> operations::ContainerResize {
        let desired = inherited(&self.pod, &container.resources.clone().unwrap_or_default());
        let limit = |resources: &ResourceRequirements| {
            let limit = resources.limits.as_ref().and_then(|limits| limits.get("memory"));
            limit.and_then(quantity::units).map_or(0, i128::from)
        };
        let before = limit(applied);
        let after = limit(&desired);
        operations::ContainerResize {
            id,
            name: container.name.clone(),
            resources: resources::for_container(&self.pod, container, self.context.memory_capacity),
            desired,
            shrinks_to: Some(after).filter(|after| *after > 0 && (before == 0 || *after < before)),
        }
    }

    fn apply(
        &mut self,
        pod_resize: Option<PodResize>,
        changes: Vec<operations::ContainerResize>,
        next_sync: &mut NextSync,
    ) {
        if self.in_flight.contains(&Operation::Resize) || next_sync.waits_for(&self.resize.retry) {
            return;
        }

        let context = self.context.clone();
        self.spawn(Operation::Resize, async move {
            OperationResult::Resized(operations::resize(&context, pod_resize, changes).await)
        });
    }

    pub(super) fn on_resized(&mut self, ResizeResult { pod_resize, applied, outcome }: ResizeResult) {
        self.resize.pod_resources = pod_resize.unwrap_or_else(|| std::mem::take(&mut self.resize.pod_resources));
        for (name, resources) in applied {
            self.containers.entry(&name).applied = Some(resources);
        }

        let Err(error) = outcome else {
            self.resize.retry = Retry::default();
            return;
        };

        self.resize.retry.fail(&OPERATION_BACKOFF);

        let message = error.to_string();
        let progress = self.resize.state.progress.get_or_insert_default();
        if progress.message != message {
            let text = event_message("error", &self.pod, progress.generation, &message);
            self.context.recorder.pod(&self.pod, Severity::Warning, "ResizeError", text);
        }
        progress.reason = "Error";
        progress.message = message;
    }
}
