//! Applies admission results and evictions to a worker.

use kubelet_base::events::Severity;
use tokio::sync::watch;

use super::{Eviction, Snapshot, Worker};
use crate::{
    eviction::EVICTED,
    pod::{admission::AdmissionRejection, operations::OperationResult},
};

/// The result of admitting a Pod. The default means admitted, now or before a kubelet restart.
#[derive(Default)]
pub struct AdmissionResult {
    /// The rejection, if the Pod was not admitted.
    pub rejected: Option<AdmissionRejection>,
    /// Pods that must terminate before this one starts.
    pub predecessors: Vec<watch::Receiver<Snapshot>>,
}

impl Worker {
    pub(super) fn apply_admission(&mut self, AdmissionResult { rejected, predecessors }: AdmissionResult) {
        if let Some(AdmissionRejection { reason, message }) = rejected {
            self.context.recorder.pod(&self.pod, Severity::Warning, reason.clone(), &*message);
            self.rejected = true;
            self.failure = Some((reason, format!("Pod was rejected: {message}")));
        }

        if predecessors.is_empty() {
            return;
        }

        self.awaits_predecessors = true;
        self.spawn(async move {
            for mut other in predecessors {
                // A closed channel means that the worker has finished, so its Pod has terminated too.
                let _ = other.wait_for(Snapshot::is_terminal).await;
            }
            OperationResult::PredecessorsTerminated
        });
    }

    pub(super) fn evict(&mut self, Eviction { reason, message, disruption }: Eviction) {
        // A Pod that has already failed keeps its original reason. One that is being deleted loses its grace period.
        let can_be_evicted = self.stage_is_running() || reason == EVICTED && !self.has_stopped();
        if can_be_evicted && self.failure.is_none() {
            self.context.recorder.pod(&self.pod, Severity::Warning, reason, &*message);
            self.failure = Some((reason.into(), message));
            self.disruption = Some(disruption);
        }
    }
}
