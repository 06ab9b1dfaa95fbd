//! Pod termination: stop the containers, report the final status, delete the Pod object and clean up.
//!
//! ```text
//!            deleted, failed          sandbox             Pod object             local state
//!            or completed             stopped             deleted                removed
//!   Running ────────────► Stopping ──────────► Stopped ────────────► Removing ────────────► Removed
//! ```
//!
//! A Pod never returns to an earlier stage. Each stage repeats its operation until that succeeds.

use std::time::Duration;

use kubelet_base::{events::Severity, pod::PodExt, rpc::rpc_error};

use super::{NextSync, Worker};
use crate::{
    backoff::Retry,
    logs,
    pod::{
        observed_pod::{ContainerId, ObservedPod},
        operations::{self, Operation, OperationResult},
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
        /// The instances whose stop has begun. Their preStop hooks and Events are not repeated.
        stopping: Vec<ContainerId>,
        retry: Retry,
    },
    /// All containers have stopped. A Pod that is not being deleted stays here, so that its logs can be read.
    Stopped { retry: Retry },
    /// The Pod's local state is being removed.
    Removing { retry: Retry },
    /// Cleanup is complete and the worker exits.
    Removed,
}

const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Worker {
    /// Aborts all pending operations and starts stopping the Pod.
    pub(super) fn begin_termination(&mut self) {
        let stopping = self.in_flight.stopping().cloned().collect();
        self.in_flight.abort_all();
        self.status.abort_write();
        self.stop_non_readiness_probes();
        self.resize.state = ResizeStatus::default();

        let grace = self.grace();
        self.stage = Stage::Stopping { grace, stopping, retry: Retry::default() };
        self.stop_all(grace);
    }

    fn grace(&self) -> i64 {
        let grace = self.pod.termination_grace_seconds().max(if self.pod.is_deleted() { 0 } else { 1 });
        // An evicted Pod gets at most one second.
        let is_evicted = self.failure.as_ref().is_some_and(|failure| failure.is_eviction());
        if is_evicted { grace.min(1) } else { grace }
    }

    fn stop_all(&mut self, grace: i64) {
        let Stage::Stopping { stopping, .. } = &mut self.stage else { return };
        let already_stopping = stopping.clone();
        let alive = self.observed.alive().map(|container| container.id.clone());
        stopping.extend(alive.filter(|id| !already_stopping.contains(id)));

        let context = self.context.clone();
        let pod = self.pod.clone();
        let observed = self.observed.clone();
        let devices_released = self.devices_released();
        self.spawn(Operation::StopPod, async move {
            let outcome = stop::kill_pod(&context, &pod, &observed, grace, &already_stopping).await;
            if outcome.is_ok() {
                devices_released.await;
            }
            OperationResult::Killed(outcome)
        });
    }

    pub(super) fn on_pod_killed(&mut self, outcome: Result<ObservedPod, tonic::Status>) {
        // A shortened grace period causes a second stop, and the first success ends the stage.
        let Stage::Stopping { retry, .. } = &mut self.stage else { return };
        match outcome {
            Ok(observed) => {
                self.observed_mut().replace(observed);
                self.containers.pod_stopped();
                // Nothing runs any more, so other Pods can have the resources.
                self.context.allocations.release(self.pod.uid());
                self.stage = Stage::Stopped { retry: Retry::default() };
            }
            Err(status) => {
                *retry = Retry::after(RETRY_DELAY);
                let message = format!("error killing pod: {}", rpc_error(&status));
                self.context.recorder.pod(&self.pod, Severity::Warning, "FailedKillPod", message);
            }
        }
    }

    pub(super) fn sync_terminating(&mut self, next_sync: &mut NextSync) {
        let current_grace = self.grace();
        if matches!(self.stage, Stage::Stopped { .. }) && !self.deleted {
            self.reclaim_disk();
        }

        match &mut self.stage {
            Stage::Running | Stage::Removed => {}
            // A forced deletion or an eviction does not wait for the longer stop that is in flight.
            Stage::Stopping { grace, .. } if current_grace < *grace => {
                *grace = current_grace;
                self.stop_all(current_grace);
            }
            // Without a stop in flight, the last one has failed.
            Stage::Stopping { retry, .. } => {
                if !self.in_flight.contains(&Operation::StopPod) && !next_sync.waits_for(retry) {
                    self.stop_all(current_grace);
                }
            }
            // No client can request the logs any more. A static Pod has no API object to delete.
            Stage::Stopped { .. } if self.deleted || self.pod.is_static() && self.pod.is_deleted() => {
                self.stage = Stage::Removing { retry: Retry::default() };
                self.sync_terminating(next_sync);
            }
            // The API server keeps a deleted Pod until the kubelet confirms that its containers have stopped.
            Stage::Stopped { retry } => {
                let is_due = self.pod.is_deleted() && !self.in_flight.contains(&Operation::DeletePod);
                if !is_due || next_sync.waits_for(retry) {
                    return;
                }
                // Controllers must see the final status before the Pod disappears.
                if self.status.is_writing() || self.has_unreported() {
                    return;
                }

                let context = self.context.clone();
                let pod = self.pod.clone();
                self.spawn(Operation::DeletePod, async move {
                    OperationResult::Deleted(operations::delete(&context, &pod).await)
                });
            }
            Stage::Removing { retry } => {
                if self.in_flight.contains(&Operation::RemovePod) || next_sync.waits_for(retry) {
                    return;
                }

                let context = self.context.clone();
                let pod = self.pod.clone();
                let logs = logs::directory_name(&self.pod);
                self.spawn(Operation::RemovePod, async move {
                    OperationResult::Removed(operations::remove_pod(&context, pod.uid(), Some(logs)).await)
                });
            }
        }
    }

    pub(super) fn on_pod_deleted(&mut self, outcome: Result<(), kube::Error>) {
        // The watch may have reported the deletion first.
        let Stage::Stopped { retry } = &mut self.stage else { return };
        match outcome {
            Ok(()) => self.deleted = true,
            // The Pod is already deleted, or a new Pod has taken its name.
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => self.deleted = true,
            Err(error) => {
                tracing::warn!(%error, pod = self.pod.display(), "failed to delete pod");
                *retry = Retry::after(RETRY_DELAY);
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
                self.stage = Stage::Removing { retry: Retry::after(RETRY_DELAY) };
            }
        }
    }

    /// Returns whether all containers have stopped for good.
    pub(super) fn has_stopped(&self) -> bool {
        matches!(self.stage, Stage::Stopped { .. } | Stage::Removing { .. } | Stage::Removed)
    }
}
