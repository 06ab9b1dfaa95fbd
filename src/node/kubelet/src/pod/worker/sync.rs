//! Syncs a Pod that should be running.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Container;
use kubelet_base::{
    events::Severity,
    objects::PodObjects,
    pod::{PodExt, as_container},
    resources::{PodResources, inherited},
    retry::OPERATION_BACKOFF,
};
use kubelet_volumes::{PodVolumes, VolumeError};
use tokio::time::Instant;

use super::{Image, NextSync, Worker, hooks};
use crate::{
    backoff::RESTART_BACKOFF,
    images::ImageError,
    pod::{
        actions::{ActionInputs, Kill, compute_pod_actions},
        config::{container_hash, sandbox_config},
        observed_pod::{ObservedContainer, Phase},
        operations::{self, OperationResult},
        restart::failed_at,
        restart_rounds,
        start::{self, RuntimeOutage, StartError, StartRequest, TargetNotFound},
        stop,
    },
    probes::ProbeKind,
    status::WaitingReason,
};

impl Worker {
    pub(super) fn sync_running(&mut self, next_sync: &mut NextSync) {
        self.check_deadline(next_sync);
        if self.deleted || self.pod.is_deleted() || self.pod.is_terminal() || self.failure.is_some() {
            return self.begin_termination();
        }
        if self.awaits_predecessors || self.context.is_shutting_down() {
            return;
        }

        self.prepare_volumes(next_sync);
        self.check_disk_limits(next_sync);
        self.sync_resize(next_sync);

        let round = self.round();
        if self.kill_superseded(round) {
            return;
        }

        let probe = |id: &str, kind| self.results.get(id, kind);
        let observed = hooks::mask_starting(&self.pod, &self.observed, &self.starting);
        let observed = restart_rounds::without_superseded(&self.pod, observed, round);
        let view = ActionInputs { pod: &self.pod, observed: &observed, probe: &probe, restarting: &self.restarting };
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
            let is_starting =
                |name: &str| self.starting.contains(name) || matches!(self.images.get(name), Some(Image::Busy));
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
            self.failure = Some(("DeadlineExceeded".into(), message.to_owned()));
        }
    }

    fn create_sandbox(&mut self, attempt: u32, next_sync: &mut NextSync) {
        if self.sandbox.busy {
            return;
        }
        if let Some(deadline) = self.sandbox.not_before.filter(|deadline| *deadline > Instant::now()) {
            return next_sync.at(deadline);
        }

        self.sandbox.busy = true;
        self.count_sandbox_start();
        self.resize.pod_resources = PodResources::of(&self.pod);
        let context = self.context.clone();
        let pod = self.pod.clone();
        let observed = self.observed.clone();
        let has_running_sandbox =
            self.observed.alive().next().is_some() || self.observed.sandboxes.iter().any(|sandbox| sandbox.ready);
        if attempt > 0 && self.sandbox.failures == 0 {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.context.recorder.pod(&pod, Severity::Normal, "SandboxChanged", message);
        }

        let observer = self.observer();
        let devices_prepared = self.devices_prepared();
        self.spawn(async move {
            if has_running_sandbox {
                let grace = pod.termination_grace_seconds();
                if let Err(status) =
                    Box::pin(stop::kill_pod(&context, &pod, &observed, grace, &Default::default())).await
                {
                    return OperationResult::Sandbox(Err(status));
                }
            }
            devices_prepared.await;
            OperationResult::Sandbox(operations::create_sandbox(&context, &pod, attempt, observer).await)
        });
    }

    fn prepare_volumes(&mut self, next_sync: &mut NextSync) {
        let now = self.context.config.clock.now();
        if let Some(renew_at) = self.volumes.ready.as_ref().and_then(|volumes| volumes.renew_at) {
            let remaining = renew_at.duration_since(now);
            if remaining.is_positive() { next_sync.after(remaining.unsigned_abs()) } else { self.volumes.stale = true }
        }

        // Volumes that were written on demand may be outdated, and their tokens need renewing.
        let deferral = self.volumes.ready.as_ref().and_then(|volumes| volumes.deferral.as_ref());
        let is_written = deferral.is_some_and(|deferral| deferral.is_written());
        // A new ephemeral container may use a volume that was skipped.
        let is_incomplete = self.volumes.ready.as_ref().is_some_and(|volumes| !volumes.covers_pod(&self.pod));
        let is_stale = self.volumes.stale || is_written || is_incomplete;
        if self.volumes.busy || self.volumes.ready.is_some() && !is_stale {
            return;
        }
        if let Some(deadline) = self.volumes.not_before.filter(|deadline| *deadline > Instant::now()) {
            return next_sync.at(deadline);
        }

        self.volumes.stale = false;
        let has_volumes = self.pod.pod_spec().is_some_and(|spec| spec.volumes.as_ref().is_some_and(|v| !v.is_empty()));
        if self.watched.is_empty() && !has_volumes {
            self.volumes.ready = Some(Arc::default());
            return;
        }

        self.volumes.busy = true;
        let context = self.context.clone();
        let pod = self.pod.clone();
        let watched = self.watched.clone();
        let resolved = self.volumes.ready.as_ref().map(|volumes| volumes.external.clone());
        let is_running = self.observed.alive().next().is_some();
        self.spawn(async move { operations::prepare_volumes(&context, &pod, &watched, resolved, is_running).await });
    }

    pub(super) fn on_volumes_prepared(
        &mut self,
        objects: Arc<PodObjects>,
        outcome: Result<Arc<PodVolumes>, VolumeError>,
    ) {
        self.volumes.busy = false;
        self.objects = objects;

        // Retry containers that failed on a missing ConfigMap or Secret, which may exist now.
        self.retries.retain(|name, _| {
            self.waiting.get(name).is_none_or(|waiting| waiting.reason != "CreateContainerConfigError")
        });

        match outcome {
            Ok(volumes) => {
                self.volumes.failures = 0;
                self.volumes.ready = Some(volumes);
            }
            Err(error) => {
                self.context.recorder.pod(&self.pod, Severity::Warning, "FailedMount", error.to_string());
                self.volumes.failures += 1;
                self.volumes.not_before = Some(Instant::now() + OPERATION_BACKOFF.delay_after(self.volumes.failures));
                // A running Pod keeps its current volumes while the refresh is retried.
                self.volumes.stale = self.volumes.ready.is_some();
            }
        }
    }

    pub(super) fn kill(&mut self, kill: Kill) {
        let container = self.pod.find_container(&kill.name);
        let own_grace =
            container.and_then(|(container, _)| kill.probe?.spec(&container)?.termination_grace_period_seconds);
        let grace = own_grace.unwrap_or_else(|| self.pod.termination_grace_seconds());
        self.kill_within(kill, grace);
    }

    pub(super) fn kill_within(&mut self, kill: Kill, grace: i64) {
        if !self.killing.insert(kill.id.clone()) {
            return;
        }
        if kill.restart {
            self.restarting.insert(kill.name.clone());
        }
        if kill.probe == Some(ProbeKind::Liveness) || kill.probe == Some(ProbeKind::Startup) {
            self.probes.retain(|probe| probe.container_id != kill.id);
        }

        let context = self.context.clone();
        let pod = self.pod.clone();
        let sandbox = self.observed.sandbox().map(|sandbox| sandbox.id.clone()).unwrap_or_default();
        self.spawn(async move {
            let stopped = stop::stop_container(&context, &pod, &kill.name, &kill.id, grace, &kill.message).await;
            let outcome = match stopped {
                Ok(()) => start::status_of(&context, &sandbox, &kill.id).await,
                Err(status) => Err(status),
            };
            OperationResult::Stopped(kill.id, outcome)
        });
    }

    fn start(&mut self, container: &Container, next_sync: &mut NextSync) {
        let name = &container.name;
        // Wait for a resize in flight, which may be raising the Pod's limits for this container.
        if self.starting.contains(name) || self.resize.busy {
            return;
        }

        let latest = self.observed.latest(name).cloned();
        if let Some(current) = self.observed.current(name) {
            match current.phase {
                // The old instance is still being stopped.
                Phase::Running => return,
                Phase::Created | Phase::Unknown => return self.abandon(current.clone()),
                Phase::Exited => {}
            }
        }

        let now = self.context.config.clock.now();
        let key = format!("{name}/{}", container_hash(container));
        let finished = latest.as_ref().and_then(failed_at);
        if let Some(remaining) = finished.and_then(|finished| self.restarts.remaining(&key, finished, now)) {
            self.set_crash_loop_backoff(container, self.restarts.delay(&key));
            return next_sync.after(remaining);
        }

        if let Some((deadline, _)) = self.retries.get(name).filter(|(deadline, _)| *deadline > Instant::now()) {
            return next_sync.at(*deadline);
        }

        let image = self.ensure_image(container, next_sync);
        let sandbox = self.observed.sandbox().filter(|sandbox| sandbox.ready).cloned();
        let (Some(image), Some(sandbox), Some(volumes)) = (image, sandbox, self.volumes.ready.clone()) else { return };
        let awaits_volumes = self.volumes.busy && self.volumes.stale || !volumes.covers_container(&self.pod, container);
        if awaits_volumes || !self.is_network_policy_in_force() {
            return;
        }
        if let Some(finished) = finished {
            self.restarts.next(key, finished, now);
        }

        self.images.remove(name);
        self.starting.insert(name.clone());
        let resources = inherited(&self.pod, &container.resources.clone().unwrap_or_default());
        self.resize.applied.insert(name.clone(), resources);
        let restart_count = match &latest {
            Some(latest) => latest.restart_count + 1,
            None => crate::logs::next_restart_count(&self.context.pod_logs, &self.pod, name),
        };

        let target_id = self.pod.ephemeral_containers().iter().find(|ephemeral| ephemeral.name == *name);
        let target_id = target_id.and_then(|ephemeral| ephemeral.target_container_name.clone());
        let target_id = target_id.filter(|target| !target.is_empty()).map(|target| {
            let found = self.observed.current(&target).map(|target| target.id.clone());
            found.ok_or(TargetNotFound(target))
        });

        // Every resize increments the generation.
        let may_be_resized = self.pod.metadata.generation.is_some_and(|generation| generation > 1);
        let start = StartRequest {
            pod: self.pod.clone(),
            container: name.clone(),
            target_id,
            image,
            restart_count,
            round: self.round(),
            sandbox,
            pod_limits: may_be_resized.then(|| Box::new(self.resize.pod_resources.limits.clone())),
            volumes,
            objects: self.objects.clone(),
        };

        let context = self.context.clone();
        let name = name.clone();
        let observer = self.observer();
        let devices_prepared = self.devices_prepared();
        self.spawn(async move {
            devices_prepared.await;
            OperationResult::Started(name, start::start(&context, start, observer).await)
        });
    }

    /// Sets the `CrashLoopBackOff` waiting reason and records one event per crash.
    fn set_crash_loop_backoff(&mut self, container: &Container, delay: Duration) {
        let name = &container.name;
        let message =
            format!("back-off {} restarting failed container={name} pod={}", go_seconds(delay), self.pod.display());
        let waiting = WaitingReason { reason: "CrashLoopBackOff".to_owned(), message };
        if self.waiting.get(name) != Some(&waiting) {
            let message = format!("Back-off restarting failed container {name} in pod {}", self.pod.display());
            self.context.recorder.container(&self.pod, name, Severity::Warning, "BackOff", message);
            self.waiting.insert(name.clone(), waiting);
        }
    }

    /// Returns the container's image reference if it is ready, and otherwise starts pulling it.
    fn ensure_image(&mut self, container: &Container, next_sync: &mut NextSync) -> Option<String> {
        match self.images.get(&container.name) {
            Some(Image::Ready(reference)) => return Some(reference.clone()),
            Some(Image::Busy) => return None,
            None => {}
        }

        if let Some((deadline, _)) =
            self.retries.get(&container.name).filter(|(deadline, _)| *deadline > Instant::now())
        {
            next_sync.at(*deadline);
            return None;
        }

        let pulls_with_secrets = self
            .pod
            .pod_spec()
            .is_some_and(|spec| spec.image_pull_secrets.as_ref().is_some_and(|list| !list.is_empty()));

        self.images.insert(container.name.clone(), Image::Busy);
        let context = self.context.clone();
        let pod = self.pod.clone();
        let container = container.clone();
        let watched = self.watched.clone();
        self.spawn(async move {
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

    pub(super) fn on_image_pulled(&mut self, name: String, outcome: Result<String, ImageError>) {
        match outcome {
            Ok(reference) => {
                if self.waiting.get(&name).is_some_and(|waiting| waiting.reason.contains("Image")) {
                    self.waiting.remove(&name);
                    self.retries.remove(&name);
                }
                self.images.insert(name, Image::Ready(reference));
            }
            Err(error) => {
                self.images.remove(&name);
                self.count_start_error();
                let message = format!("Error: {}", error.reason);
                self.context.recorder.container(&self.pod, &name, Severity::Warning, "Failed", message);
                let delay = error.retry_in.unwrap_or(crate::backoff::MAX_DELAY);
                self.retries.insert(name.clone(), (Instant::now() + delay, 1));
                self.waiting.insert(name, WaitingReason { reason: error.reason.to_owned(), message: error.message });
            }
        }
    }

    pub(super) fn on_container_started(&mut self, name: String, outcome: Result<ObservedContainer, StartError>) {
        self.starting.remove(&name);
        if outcome.is_err() {
            self.count_start_error();
        } else if self.starting.is_empty() {
            self.sandbox.counts_start_error = false;
        }

        match outcome {
            Ok(container) => {
                self.context.pod_logs.link(&container);
                self.retries.remove(&name);
                self.waiting.remove(&name);
                self.restarting.remove(&name);
                self.interrupted.remove(&name);
                if container.phase == Phase::Running {
                    self.context.rotation.watch(&container);
                }
                self.observed_mut().merge_container(container);
            }
            // If the runtime crashes during two consecutive starts, the container is the likely cause and backs off.
            Err(StartError { runtime_outage: Some(outage), .. })
                if outage == RuntimeOutage::Before || self.interrupted.insert(name.clone()) =>
            {
                // Retry when the runtime reconnects, or after a second at the latest.
                self.retries.insert(name, (Instant::now() + Duration::from_secs(1), 0));
            }
            Err(StartError { ended: Some(ended), reason, message, .. }) => {
                // Treat this like any other exit, so the first restart is immediate.
                self.retries.remove(&name);
                self.observed_mut().merge_container(*ended);
                self.waiting.insert(name, WaitingReason { reason: reason.to_owned(), message });
            }
            Err(error) => {
                let failures = self.retries.get(&name).map_or(0, |(_, failures)| *failures) + 1;
                self.retries.insert(name.clone(), (Instant::now() + RESTART_BACKOFF.delay_after(failures), failures));
                self.waiting.insert(name, WaitingReason { reason: error.reason.to_owned(), message: error.message });
            }
        }
    }

    /// Removes a container whose start was interrupted. The next start waits for this because it may reuse the name.
    fn abandon(&mut self, container: ObservedContainer) {
        self.observed_mut().forget_container(&container.id);
        self.abandoned.insert(container.id.clone());
        self.starting.insert(container.name.clone());

        let context = self.context.clone();
        let name = container.name.clone();
        self.spawn(async move {
            let mut backoff = OPERATION_BACKOFF;
            while let Err(status) = operations::remove_container(&context, &container).await {
                tracing::warn!(%status, id = container.id, "failed to remove container after an interrupted start");
                backoff.wait().await;
            }
            OperationResult::StaleContainerRemoved(name)
        });
    }

    fn discard(&mut self, container: ObservedContainer) {
        self.observed_mut().forget_container(&container.id);
        let context = self.context.clone();
        self.spawn(async move {
            if let Err(status) = operations::remove_container(&context, &container).await {
                tracing::debug!(%status, id = container.id, "failed to remove exited container");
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
                self.results.forget(&container.id);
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
            self.spawn(async move {
                operations::remove_sandbox(&context, id).await;
                OperationResult::GarbageCollected
            });
        }
    }
}

/// Formats whole seconds in Go syntax: `10s`, `2m40s`, `5m0s`.
fn go_seconds(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds < 60 { format!("{seconds}s") } else { format!("{}m{}s", seconds / 60, seconds % 60) }
}
