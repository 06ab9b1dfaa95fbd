//! Syncs a Pod that should be running.

use k8s_openapi::api::core::v1::Container;
use kubelet_base::{
    events::Severity,
    pod::{PodExt, as_container},
    resources::PodResources,
    retry::OPERATION_BACKOFF,
    rpc::rpc_error,
};

use super::{Failure, NextSync, Worker, hooks, network_policy::Enforcement};
use crate::{
    backoff::Retry,
    pod::{
        actions::{ActionInputs, compute_pod_actions},
        isolation,
        observed_pod::{ContainerId, ObservedContainer, ObservedSandbox, Phase},
        operations::{self, Operation, OperationResult},
        restart_rounds, stop,
    },
};

#[derive(Default)]
pub(super) struct Sandbox {
    pub retry: Retry,
    /// Set while a Pod with a user namespace starts its first containers.
    pub counts_start_error: bool,
    pub enforcement: Option<Enforcement>,
}

impl Worker {
    pub(super) fn sync_running(&mut self, next_sync: &mut NextSync) {
        self.check_deadline(next_sync);
        self.check_disk_fault();
        if self.deleted || self.pod.is_deleted() || self.pod.is_terminal() || self.failure.is_some() {
            // A Pod never runs again after any of these, even if an earlier kubelet reported the terminal phase.
            return self.begin_termination();
        }
        if self.await_predecessors() || self.context.is_shutting_down() {
            // Nothing may start, but the stage stays `Running`: after a shutdown, the next kubelet restarts the Pod.
            return;
        }

        self.prepare_volumes(next_sync);
        self.check_disk_limits(next_sync);
        self.sync_resize(next_sync);

        let round = self.round();
        if self.kill_superseded(round) {
            return;
        }

        let probe = |id: &ContainerId, kind| self.probes.results.get(id.as_str(), kind);
        let observed = hooks::mask_starting(&self.pod, &self.observed, |name| self.in_flight.is_starting(name));
        let observed = restart_rounds::without_superseded(&self.pod, observed, round);
        let view = ActionInputs { pod: &self.pod, observed: &observed, probe: &probe, records: &self.containers };
        let actions = compute_pod_actions(&view);
        if actions.create_sandbox {
            let to_pull = actions.init_to_start.iter().map(|index| (true, *index));
            let to_pull: Vec<_> = to_pull.chain(actions.to_start.iter().map(|index| (false, *index))).collect();
            self.create_sandbox(actions.attempt, next_sync);
            // Pull images while the sandbox is being created.
            for (init, index) in to_pull {
                if let Some(container) = self.container_at(init, index) {
                    self.ensure_image(&container, next_sync);
                }
            }
            return;
        }

        if actions.kill_pod {
            // No container will run again. Stopping the sandbox and the sidecars frees the Pod's IP and resources.
            return self.begin_termination();
        }
        for kill in actions.to_kill {
            self.kill(kill);
        }

        for index in actions.ephemeral_to_start {
            if let Some(container) = self.pod.ephemeral_containers().get(index).map(as_container) {
                self.start(&container, next_sync);
            }
        }

        for index in actions.init_to_start {
            if let Some(container) = self.container_at(true, index) {
                self.start(&container, next_sync);
            }
        }

        for index in actions.to_start {
            let Some(container) = self.container_at(false, index) else { continue };
            let is_starting = |name: &str| self.in_flight.is_starting(name) || self.in_flight.is_pulling(name);
            if hooks::is_blocked(&self.pod, index, is_starting) {
                self.ensure_image(&container, next_sync);
            } else {
                self.start(&container, next_sync);
            }
        }
        self.collect_garbage();
    }

    fn container_at(&self, init: bool, index: usize) -> Option<Container> {
        let list = if init { self.pod.init_containers() } else { self.pod.containers() };
        list.get(index).cloned()
    }

    fn check_deadline(&mut self, next_sync: &mut NextSync) {
        let Some(seconds) = self.pod.pod_spec().and_then(|spec| spec.active_deadline_seconds) else { return };
        let started = self.pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
        let Ok(deadline) = started.unwrap_or(self.first_seen).checked_add(jiff::SignedDuration::from_secs(seconds))
        else {
            return;
        };
        let remaining = deadline.duration_since(self.context.config.clock.now());
        if remaining.is_positive() {
            next_sync.after(remaining.unsigned_abs());
        } else if self.failure.is_none() && !self.pod.is_terminal() {
            let message = "Pod was active on the node longer than the specified deadline";
            self.context.recorder.pod(&self.pod, Severity::Normal, "DeadlineExceeded", message);
            self.failure = Some(Failure::new("DeadlineExceeded", message.to_owned()));
        }
    }

    fn create_sandbox(&mut self, attempt: u32, next_sync: &mut NextSync) {
        if self.in_flight.contains(&Operation::CreateSandbox) || next_sync.waits_for(&self.sandbox.retry) {
            return;
        }
        // The Pod is synced again when its volumes are ready.
        let Some(isolation) = isolation::of(&self.pod, self.volumes.ready.as_deref()) else { return };

        self.count_sandbox_start();
        self.resize.pod_resources = PodResources::of(&self.pod);
        let context = self.context.clone();
        let pod = self.pod.clone();
        let observed = self.observed.clone();
        let has_running_sandbox =
            self.observed.alive().next().is_some() || self.observed.sandboxes.iter().any(|sandbox| sandbox.ready);
        if attempt > 0 && self.sandbox.retry.failures == 0 {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.context.recorder.pod(&pod, Severity::Normal, "SandboxChanged", message);
        }

        let observer = self.observer();
        let devices_prepared = self.devices_prepared();
        self.spawn(Operation::CreateSandbox, async move {
            if has_running_sandbox {
                let grace = pod.termination_grace_seconds();
                if let Err(status) = Box::pin(stop::kill_pod(&context, &pod, &observed, grace, &[])).await {
                    return OperationResult::Sandbox(Err(status));
                }
            }
            devices_prepared.await;
            OperationResult::Sandbox(operations::create_sandbox(&context, &pod, attempt, isolation, observer).await)
        });
    }

    pub(super) fn on_sandbox_created(&mut self, outcome: Result<ObservedSandbox, tonic::Status>) {
        match outcome {
            Ok(sandbox) => {
                self.sandbox.retry = Retry::default();
                self.observed_mut().merge_sandbox(sandbox);
            }
            Err(status) => {
                let message = format!("Failed to create pod sandbox: {}", rpc_error(&status));
                self.context.recorder.pod(&self.pod, Severity::Warning, "FailedCreatePodSandBox", message);
                self.count_start_error();
                self.sandbox.retry.fail(&OPERATION_BACKOFF);
            }
        }
    }

    fn discard(&mut self, container: ObservedContainer) {
        self.observed_mut().forget_container(&container.id);
        let context = self.context.clone();
        self.spawn(Operation::CollectGarbage, async move {
            if let Err(status) = operations::remove_container(&context, &container).await {
                tracing::debug!(%status, id = container.id.as_str(), "failed to remove exited container");
            }
            OperationResult::GarbageCollected
        });
    }

    /// Removes all but the two newest instances of each container, and old sandboxes that are empty.
    fn collect_garbage(&mut self) {
        let names: Vec<String> =
            self.pod.containers().iter().chain(self.pod.init_containers()).map(|c| c.name.clone()).collect();
        for name in names {
            let old: Vec<ObservedContainer> =
                self.observed.all(&name).skip(2).filter(|old| old.phase == Phase::Exited).cloned().collect();
            for container in old {
                self.probes.results.forget(container.id.as_str());
                self.discard(container);
            }
        }

        let occupied = |id: &str| self.observed.containers.iter().any(|container| container.sandbox_id == id);
        let empty: Vec<String> = self
            .observed
            .sandboxes
            .iter()
            .skip(1)
            .filter(|sandbox| !sandbox.ready && !occupied(&sandbox.id))
            .map(|sandbox| sandbox.id.clone())
            .collect();

        for id in empty {
            self.observed_mut().forget_sandbox(&id);
            let context = self.context.clone();
            self.spawn(Operation::CollectGarbage, async move {
                operations::remove_sandbox(&context, id).await;
                OperationResult::GarbageCollected
            });
        }
    }
}
