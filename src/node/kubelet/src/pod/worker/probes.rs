//! Starts and stops the probe tasks of a Pod's containers.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use k8s_openapi::api::core::v1::Container;
use kubelet_base::pod::{PodExt, is_sidecar};
use tokio_util::task::AbortOnDropHandle;

use super::{Worker, termination::Stage};
use crate::{
    pod::observed_pod::{ContainerId, ObservedContainer, Phase},
    probes::{Outcome, ProbeKind, ProbeWorker, Results, Schedule, Target},
};

pub(super) struct Probes {
    /// Shared with the probe tasks and the Pod's snapshot.
    pub results: Results,
    pub tasks: Vec<ProbeTask>,
}

impl Probes {
    pub fn new(results: Results) -> Self {
        Self { results, tasks: Vec::new() }
    }
}

/// A running probe, aborted on drop.
pub(super) struct ProbeTask {
    pub container_id: ContainerId,
    kind: ProbeKind,
    /// Alive while a first attempt without delay has not finished.
    first_attempt: Weak<()>,
    _task: AbortOnDropHandle<()>,
}

impl Worker {
    /// Seeds probe results from the Pod's status, so that containers stay ready across a kubelet restart.
    pub(super) fn restore_probe_results(&self) {
        let statuses = self.pod.status.iter().flat_map(|status| {
            status.container_statuses.iter().flatten().chain(status.init_container_statuses.iter().flatten())
        });
        for status in statuses {
            let Some(id) = status.container_id.as_deref().and_then(|id| id.split_once("://")).map(|(_, id)| id) else {
                continue;
            };
            if status.ready {
                self.probes.results.set(id, ProbeKind::Readiness, Outcome::Success);
            }
            if status.started == Some(true) {
                self.probes.results.set(id, ProbeKind::Startup, Outcome::Success);
            }
        }
    }

    /// Stops all but the readiness probes. A terminating Pod may keep serving for as long as it is ready.
    pub(super) fn stop_non_readiness_probes(&mut self) {
        self.probes.tasks.retain(|probe| probe.kind == ProbeKind::Readiness);
    }

    /// Returns whether a probe that decides the Pod's readiness is about to have its first result.
    pub(super) fn is_awaiting_first_probe(&self) -> bool {
        let is_starting_up = |id: &ContainerId| {
            self.probes.tasks.iter().any(|probe| probe.kind == ProbeKind::Startup && probe.container_id == *id)
                && self.probes.results.get(id.as_str(), ProbeKind::Startup) != Some(Outcome::Success)
        };
        self.probes.tasks.iter().filter(|probe| probe.first_attempt.strong_count() > 0).any(|probe| match probe.kind {
            ProbeKind::Startup => true,
            ProbeKind::Readiness => !is_starting_up(&probe.container_id),
            ProbeKind::Liveness => false,
        })
    }

    /// Records the Events that came with changes of a container's [health](cri::health).
    pub(super) fn record_health_events(&mut self) {
        let has_event = |container: &ObservedContainer| container.health.as_ref().is_some_and(|it| it.has_new_events());
        while let Some(index) = self.observed.containers.iter().position(has_event) {
            let container = &mut self.observed_mut().containers[index];
            let name = container.name.clone();
            for event in container.health.as_mut().map(|health| health.take_new_events()).unwrap_or_default() {
                self.context.recorder.runtime_event(&self.pod, &name, event);
            }
        }
    }

    /// Starts probes for running containers and stops those of containers that are no longer running.
    pub(super) fn manage_probes(&mut self) {
        let is_running = |id: &ContainerId| {
            self.observed.containers.iter().any(|container| container.id == *id && container.phase == Phase::Running)
        };
        for ended in self.probes.tasks.extract_if(.., |probe| !is_running(&probe.container_id)) {
            self.probes.results.forget(ended.container_id.as_str());
        }
        if !matches!(self.stage, Stage::Running) || self.defers_probes() {
            return;
        }

        let sidecars = self.pod.init_containers().iter().filter(|container| is_sidecar(container));
        for container in self.pod.containers().iter().chain(sidecars) {
            let Some(current) = self.observed.current(&container.name) else { continue };
            if current.phase != Phase::Running
                || self.in_flight.is_starting(&container.name)
                || self.in_flight.is_stopping(&current.id)
                || self.is_held_back(container, current)
                || self.probes.tasks.iter().any(|probe| probe.container_id == current.id)
            {
                continue;
            }

            for kind in [ProbeKind::Startup, ProbeKind::Readiness, ProbeKind::Liveness] {
                let task = self.start_probe(container, current, kind);
                self.probes.tasks.extend(task);
            }
        }
    }

    /// Returns whether an HTTP startup probe must wait for the runtime, which reports the container as not ready while
    /// it runs migrations. The probe then sees the new schema, and a long migration uses up none of its failures.
    fn is_held_back(&self, container: &Container, current: &ObservedContainer) -> bool {
        container.startup_probe.as_ref().is_some_and(|probe| probe.http_get.is_some())
            && current.health.as_ref().is_some_and(|health| !health.is_ready)
            && self.probes.results.get(current.id.as_str(), ProbeKind::Startup) != Some(Outcome::Success)
    }

    /// Returns `None` if the container has no such probe, or no longer needs it.
    fn start_probe(&self, container: &Container, current: &ObservedContainer, kind: ProbeKind) -> Option<ProbeTask> {
        let spec = kind.spec(container)?;
        let known = self.probes.results.get(current.id.as_str(), kind);
        if kind == ProbeKind::Startup && known == Some(Outcome::Success) {
            return None;
        }

        // Without an API server there may be no previous result. The Pod gets no Service traffic until there is one, so
        // the first probe must not be delayed.
        let is_known = kind == ProbeKind::Liveness || known.is_some();
        let jitter = (is_known && self.containers.is_adopted(current)).then(|| {
            let mut random = [0];
            self.context.config.entropy.fill(&mut random);
            f64::from(random[0]) / 256.0
        });
        let now = i64::try_from(self.context.config.clock.now().as_nanosecond()).unwrap_or(i64::MAX);
        let running_for = Duration::from_nanos(u64::try_from(now - current.started_at).unwrap_or(0));
        let schedule = Schedule::new(spec, running_for, jitter);

        let ip = match self.pod.is_host_network() {
            true => self.context.config.node_ip.to_string(),
            false => self.observed.sandbox()?.ips.first().cloned().unwrap_or_default(),
        };
        let worker = Box::new(ProbeWorker {
            context: self.context.clone(),
            snapshots: self.snapshot(),
            mailbox: self.mailbox.clone(),
            results: self.probes.results.clone(),
            container: container.name.clone(),
            kind,
            target: Target {
                container_id: current.id.to_string(),
                ip,
                in_runtime: self.context.extensions.lock().probes,
            },
            first_attempt: schedule.is_immediate().then(Arc::default),
            schedule,
        });

        let first_attempt = worker.first_attempt.as_ref().map(Arc::downgrade).unwrap_or_default();
        let task = AbortOnDropHandle::new(tokio::spawn(worker.run()));
        Some(ProbeTask { container_id: current.id.clone(), kind, first_attempt, _task: task })
    }
}
