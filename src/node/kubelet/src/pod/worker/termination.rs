//! Pod termination: stop the containers, report the final status, delete the Pod object and clean up.

use std::time::Duration;

use kubelet_base::{events::Severity, pod::PodExt, rpc::rpc_error};
use tokio::time::Instant;

use super::{NextSync, Worker};
use crate::{
    eviction::EVICTED,
    logs,
    pod::{
        observed_pod::ObservedPod,
        operations::{self, OperationResult},
        stop,
    },
    status::ResizeStatus,
};

/// The lifecycle stage of a Pod worker.
pub(super) enum Stage {
    /// The Pod should be running.
    Running,
    /// Its containers are being stopped.
    Stopping {
        /// The grace period in seconds.
        grace: i64,
        /// The number of stop operations in flight.
        calls: u32,
        /// The earliest retry after a failed stop.
        not_before: Option<Instant>,
    },
    /// All containers have stopped.
    Stopped {
        /// Whether a delete request is in flight.
        deleting: bool,
        /// The earliest retry after a failed delete.
        not_before: Option<Instant>,
    },
    /// The Pod's local state is being removed.
    Removing {
        /// Whether the removal is in flight.
        busy: bool,
        /// The earliest retry after a failed removal.
        not_before: Option<Instant>,
    },
    /// Cleanup is complete and the worker exits.
    Removed,
}

const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Worker {
    /// Aborts all pending operations and starts stopping the Pod.
    pub(super) fn begin_termination(&mut self) {
        self.operations.abort_all();
        self.sandbox.busy = false;
        self.volumes.busy = false;
        self.status.abort_write();
        self.images.clear();
        self.starting.clear();
        self.stop_non_readiness_probes();
        self.resize.state = ResizeStatus::default();
        let grace = self.grace();
        self.stage = Stage::Stopping { grace, calls: 0, not_before: None };
        self.stop_all(grace);
    }

    fn grace(&self) -> i64 {
        let grace = self.pod.termination_grace_seconds().max(if self.pod.is_deleted() { 0 } else { 1 });
        // An evicted Pod gets at most one second.
        let is_evicted = self.failure.as_ref().is_some_and(|(reason, _)| *reason == EVICTED);
        if is_evicted { grace.min(1) } else { grace }
    }

    fn stop_all(&mut self, grace: i64) {
        if let Stage::Stopping { calls, .. } = &mut self.stage {
            *calls += 1;
        }
        let context = self.context.clone();
        let pod = self.pod.clone();
        let observed = self.observed.clone();
        let already_stopping = self.killing.clone();
        self.killing.extend(observed.alive().map(|container| container.id.clone()));
        let devices_released = self.devices_released();
        self.spawn(async move {
            let outcome = stop::kill_pod(&context, &pod, &observed, grace, &already_stopping).await;
            if outcome.is_ok() {
                devices_released.await;
            }
            OperationResult::Killed(outcome)
        });
    }

    pub(super) fn on_pod_killed(&mut self, outcome: Result<ObservedPod, tonic::Status>) {
        let Stage::Stopping { calls, not_before, .. } = &mut self.stage else { return };
        *calls = calls.saturating_sub(1);

        match outcome {
            Ok(observed) => {
                self.observed_mut().replace(observed);
                self.killing.clear();
                self.waiting.clear();
                self.context.allocations.release(self.pod.uid());
                self.stage = Stage::Stopped { deleting: false, not_before: None };
            }
            Err(status) => {
                *not_before = Some(Instant::now() + RETRY_DELAY);
                let message = format!("error killing pod: {}", rpc_error(&status));
                self.context.recorder.pod(&self.pod, Severity::Warning, "FailedKillPod", message);
            }
        }
    }

    pub(super) fn sync_terminating(&mut self, next_sync: &mut NextSync) {
        let due = |deadline: Option<Instant>| deadline.is_none_or(|deadline| deadline <= Instant::now());
        let current_grace = self.grace();
        if matches!(self.stage, Stage::Stopped { .. }) && !self.deleted {
            self.reclaim_disk();
        }

        match &mut self.stage {
            Stage::Running | Stage::Removed => {}
            Stage::Stopping { grace, calls, not_before } => {
                // Stop again if the grace period was shortened or the last attempt failed.
                if current_grace < *grace {
                    *grace = current_grace;
                    self.stop_all(current_grace);
                } else if *calls == 0 && due(*not_before) {
                    self.stop_all(current_grace);
                } else if let Some(deadline) = *not_before {
                    next_sync.at(deadline);
                }
            }
            Stage::Stopped { deleting, not_before } => {
                // A static Pod has no API object to delete.
                if self.deleted || self.pod.is_static() && self.pod.is_deleted() {
                    self.stage = Stage::Removing { busy: false, not_before: None };
                    return self.sync_terminating(next_sync);
                }

                if *deleting || !self.pod.is_deleted() {
                    return;
                }
                if !due(*not_before) {
                    return next_sync.at(not_before.unwrap_or_else(Instant::now));
                }

                // Report the final status before deleting the Pod.
                if self.status.is_writing() || self.has_unreported() {
                    return;
                }
                if let Stage::Stopped { deleting, .. } = &mut self.stage {
                    *deleting = true;
                }

                let context = self.context.clone();
                let pod = self.pod.clone();
                self.spawn(async move { OperationResult::Deleted(operations::delete(&context, &pod).await) });
            }
            Stage::Removing { busy, not_before } => {
                if *busy {
                    return;
                }
                if !due(*not_before) {
                    return next_sync.at(not_before.unwrap_or_else(Instant::now));
                }

                *busy = true;
                let context = self.context.clone();
                let pod = self.pod.clone();
                let logs = logs::directory_name(&self.pod);
                self.spawn(async move {
                    OperationResult::Removed(operations::remove_pod(&context, pod.uid(), Some(logs)).await)
                });
            }
        }
    }

    pub(super) fn on_pod_deleted(&mut self, outcome: Result<(), kube::Error>) {
        let Stage::Stopped { deleting, not_before } = &mut self.stage else { return };
        *deleting = false;
        match outcome {
            Ok(()) => self.deleted = true,
            // The Pod is already deleted, or a new Pod has taken its name.
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => self.deleted = true,
            Err(error) => {
                tracing::warn!(%error, pod = self.pod.display(), "failed to delete pod");
                *not_before = Some(Instant::now() + RETRY_DELAY);
            }
        }
    }

    pub(super) fn on_pod_removed(&mut self, outcome: Result<(), tonic::Status>) {
        match outcome {
            Ok(()) => {
                self.context.tokens.forget(self.pod.uid());
                self.context.images.forget_pod(&self.pod);
                self.stage = Stage::Removed;
            }
            Err(status) => {
                tracing::debug!(%status, pod = self.pod.display(), "failed to remove pod from the node");
                self.stage = Stage::Removing { busy: false, not_before: Some(Instant::now() + RETRY_DELAY) };
            }
        }
    }

    /// Returns whether all containers have stopped for good.
    pub(super) fn has_stopped(&self) -> bool {
        matches!(self.stage, Stage::Stopped { .. } | Stage::Removing { .. } | Stage::Removed)
    }
}
