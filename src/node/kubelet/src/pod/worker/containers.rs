//! Pulls the image of one container, and starts and stops it.

use std::{mem, time::Duration};

use k8s_openapi::api::core::v1::Container;
use kubelet_base::{
    events::Severity, objects::PodObjects, pod::PodExt, resources::inherited, retry::OPERATION_BACKOFF,
};

use super::{NextSync, Worker};
use crate::{
    backoff::{MAX_DELAY, RESTART_BACKOFF, Retry},
    duration::go_duration,
    images::ImageError,
    pod::{
        actions::Kill,
        config::{container_hash, sandbox_config},
        observed_pod::{ContainerId, ObservedContainer, Phase},
        operations::{self, Operation, OperationResult},
        restart::failed_at,
        start::{self, RuntimeOutage, StartError, StartRequest, TargetNotFound},
        stop,
    },
    probes::ProbeKind,
    status::{Waiting, WaitingReason},
};

/// The longest delay of a start that failed because the runtime was down. A reconnect ends it sooner.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Worker {
    pub(super) fn kill(&mut self, kill: Kill) {
        let container = self.pod.find_container(&kill.name);
        let own_grace =
            container.and_then(|(container, _)| kill.probe?.spec(&container)?.termination_grace_period_seconds);
        let grace = own_grace.unwrap_or_else(|| self.pod.termination_grace_seconds());
        self.kill_within(kill, grace);
    }

    pub(super) fn kill_within(&mut self, kill: Kill, grace: i64) {
        if self.in_flight.is_stopping(&kill.id) {
            return;
        }
        if kill.restart {
            self.containers.entry(&kill.name).is_restarting = true;
        }
        if kill.probe == Some(ProbeKind::Liveness) || kill.probe == Some(ProbeKind::Startup) {
            self.probes.tasks.retain(|probe| probe.container_id != kill.id);
        }

        let context = self.context.clone();
        let pod = self.pod.clone();
        let sandbox = self.observed.sandbox().map(|sandbox| sandbox.id.clone()).unwrap_or_default();
        self.spawn(Operation::StopContainer(kill.id.clone()), async move {
            let stopped = stop::stop_container(&context, &pod, &kill.name, &kill.id, grace, &kill.message).await;
            let outcome = match stopped {
                Ok(()) => start::status_of(&context, &sandbox, &kill.id).await,
                Err(status) => Err(status),
            };
            OperationResult::Stopped(kill.id, outcome)
        });
    }

    pub(super) fn on_container_stopped(
        &mut self,
        id: &ContainerId,
        outcome: Result<Option<ObservedContainer>, tonic::Status>,
    ) {
        match outcome {
            Ok(Some(container)) => {
                self.observed_mut().merge_container(container);
            }
            Ok(None) => self.observed_mut().forget_container(id),
            // The container is still running, so a sync stops it again after the backoff.
            Err(status) => tracing::warn!(%status, pod = self.pod.display(), "failed to stop container"),
        }
    }

    /// Starts a container once nothing holds it back. Whatever does triggers another sync when it ends.
    pub(super) fn start(&mut self, container: &Container, next_sync: &mut NextSync) {
        let name = &container.name;
        // Wait for a resize in flight, which may be raising the Pod's limits for this container.
        if self.in_flight.is_starting(name) || self.in_flight.contains(&Operation::Resize) {
            return;
        }

        let latest = self.observed.latest(name).cloned();
        if let Some(current) = self.observed.current(name) {
            match current.phase {
                // The old instance is still being stopped.
                Phase::Running => return,
                // No start is in flight, so a restart of the kubelet or the runtime has interrupted this one.
                Phase::Created | Phase::Unknown => return self.abandon(current.clone()),
                Phase::Exited => {}
            }
        }

        let now = self.context.config.clock.now();
        let failed = latest.as_ref().and_then(failed_at).map(|finished| (container_hash(container), finished));
        let record = self.containers.entry(name);
        if let Some((hash, finished)) = &failed
            && let Some(remaining) = record.restarts.remaining(hash, *finished, now)
        {
            let delay = record.restarts.delay(hash);
            self.set_crash_loop_backoff(container, delay);
            return next_sync.after(remaining);
        }
        if next_sync.waits_for(&record.retry) {
            return;
        }

        let image = self.ensure_image(container, next_sync);
        let sandbox = self.observed.sandbox().filter(|sandbox| sandbox.ready).cloned();
        let (Some(image), Some(sandbox), Some(volumes)) = (image, sandbox, self.volumes.ready.clone()) else { return };
        let is_outdated = self.volumes.stale && self.in_flight.contains(&Operation::PrepareVolumes);
        let awaits_volumes = is_outdated || !volumes.covers_container(&self.pod, container);
        if awaits_volumes || !self.is_network_policy_in_force() {
            return;
        }

        let record = self.containers.entry(name);
        if let Some((hash, finished)) = failed {
            record.restarts.next(hash, finished, now);
        }
        record.image = None;
        record.applied = Some(inherited(&self.pod, &container.resources.clone().unwrap_or_default()));

        let restart_count = match &latest {
            Some(latest) => latest.restart_count + 1,
            None => crate::logs::next_restart_count(&self.context.pod_logs, &self.pod, name),
        };

        let target_id = self.pod.ephemeral_containers().iter().find(|ephemeral| ephemeral.name == *name);
        let target_id = target_id.and_then(|ephemeral| ephemeral.target_container_name.clone());
        let target_id = target_id.filter(|target| !target.is_empty()).map(|target| {
            let found = self.observed.current(&target).map(|target| target.id.to_string());
            found.ok_or(TargetNotFound(target))
        });

        let start = StartRequest {
            pod: self.pod.clone(),
            container: name.clone(),
            target_id,
            image,
            restart_count,
            round: self.round(),
            sandbox,
            volumes,
            objects: self.volumes.objects.clone(),
        };

        let context = self.context.clone();
        let name = name.clone();
        let observer = self.observer();
        let devices_prepared = self.devices_prepared();
        self.spawn(Operation::StartContainer(name.clone()), async move {
            devices_prepared.await;
            OperationResult::Started(name, start::start(&context, start, observer).await)
        });
    }

    /// Sets the `CrashLoopBackOff` waiting reason and records one event per crash.
    fn set_crash_loop_backoff(&mut self, container: &Container, delay: Duration) {
        let name = &container.name;
        let message =
            format!("back-off {} restarting failed container={name} pod={}", go_duration(delay), self.pod.display());
        let waiting = Some(Waiting { reason: WaitingReason::CrashLoopBackOff, message });
        let record = self.containers.entry(name);
        if record.waiting != waiting {
            record.waiting = waiting;
            let message = format!("Back-off restarting failed container {name} in pod {}", self.pod.display());
            self.context.recorder.container(&self.pod, name, Severity::Warning, "BackOff", message);
        }
    }

    /// Returns the container's image reference if it is ready, and otherwise starts pulling it.
    pub(super) fn ensure_image(&mut self, container: &Container, next_sync: &mut NextSync) -> Option<String> {
        let record = self.containers.entry(&container.name);
        if record.image.is_some() {
            return record.image.clone();
        }
        if self.in_flight.is_pulling(&container.name) || next_sync.waits_for(&record.retry) {
            return None;
        }

        let pulls_with_secrets = self
            .pod
            .pod_spec()
            .is_some_and(|spec| spec.image_pull_secrets.as_ref().is_some_and(|list| !list.is_empty()));

        let context = self.context.clone();
        let pod = self.pod.clone();
        let container = container.clone();
        let watched = self.volumes.watched.clone();
        self.spawn(Operation::PullImage(container.name.clone()), async move {
            let objects = if pulls_with_secrets { watched.read().await } else { PodObjects::default() };
            let sandbox = || sandbox_config(&pod, 0, &context.config.root_dir, context.pod_logs.dir(), &context.dns);
            let outcome = match context.images.ensure_volumes(&pod, &container, &objects, &sandbox).await {
                Ok(()) => context.images.ensure(&pod, &container, &objects, &sandbox).await,
                Err(error) => Err(error),
            };
            OperationResult::Image(container.name, outcome)
        });

        None
    }

    pub(super) fn on_image_pulled(&mut self, name: &str, outcome: Result<String, ImageError>) {
        let record = self.containers.entry(name);
        match outcome {
            Ok(reference) => record.image_pulled(reference),
            Err(ImageError { reason, message, retry_in }) => {
                // The image manager has its own backoff. The failure only keeps a reconnect from ending the delay.
                record.retry = Retry { failures: 1, ..Retry::after(retry_in.unwrap_or(MAX_DELAY)) };
                record.waiting = Some(Waiting { reason, message });
                self.count_start_error();

                let message = format!("Error: {}", reason.as_str());
                self.context.recorder.container(&self.pod, name, Severity::Warning, "Failed", message);
            }
        }
    }

    pub(super) fn on_container_started(&mut self, name: &str, outcome: Result<ObservedContainer, StartError>) {
        if outcome.is_err() {
            self.count_start_error();
        } else if self.in_flight.starting().next().is_none() {
            self.sandbox.counts_start_error = false;
        }

        let record = self.containers.entry(name);
        match outcome {
            Ok(container) => {
                record.retry = Retry::default();
                record.waiting = None;
                record.is_restarting = false;
                record.was_interrupted = false;
                self.context.pod_logs.link(&container);
                if container.phase == Phase::Running {
                    self.context.rotation.watch(&container);
                }
                self.observed_mut().merge_container(container);
            }
            // If the runtime crashes during two consecutive starts, the container is the likely cause and backs off.
            Err(StartError { runtime_outage: Some(outage), .. })
                if outage == RuntimeOutage::Before || !mem::replace(&mut record.was_interrupted, true) =>
            {
                record.retry = Retry::after(OUTAGE_RETRY_DELAY);
            }
            // Treat this like any other exit, so the first restart is immediate.
            Err(StartError { ended: Some(ended), reason, message, .. }) => {
                record.retry = Retry::default();
                record.waiting = Some(Waiting { reason, message });
                self.observed_mut().merge_container(*ended);
            }
            // No instance has exited, so the restart backoff does not apply.
            Err(StartError { reason, message, .. }) => {
                record.retry.fail(&RESTART_BACKOFF);
                record.waiting = Some(Waiting { reason, message });
            }
        }
    }

    /// Removes a container whose start was interrupted. The next start waits for this because it may reuse the name.
    fn abandon(&mut self, container: ObservedContainer) {
        self.observed_mut().forget_container(&container.id);
        self.containers.entry(&container.name).abandoned.push(container.id.clone());

        let context = self.context.clone();
        self.spawn(Operation::AbandonContainer(Box::new(container.clone())), async move {
            let id = container.id.as_str();
            let on_error =
                |status| tracing::warn!(%status, id, "failed to remove container after an interrupted start");
            OPERATION_BACKOFF.retry(|| operations::remove_container(&context, &container), on_error).await;
            OperationResult::GarbageCollected
        });
    }
}
