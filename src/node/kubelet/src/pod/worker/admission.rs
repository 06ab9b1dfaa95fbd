//! Applies admission results and evictions to a worker.

use std::borrow::Cow;

use kubelet_base::events::Severity;
use tokio::sync::watch;

use super::{Eviction, Snapshot, Worker};
use crate::{
    eviction::EVICTED,
    pod::{
        admission::AdmissionRejection,
        operations::{Operation, OperationResult},
    },
};

/// The result of admitting a Pod. The default means admitted, now or before a kubelet restart.
#[derive(Default)]
pub struct AdmissionResult {
    /// The rejection, if the Pod was not admitted.
    pub rejected: Option<AdmissionRejection>,
    /// Pods that must terminate before this one starts.
    pub predecessors: Vec<watch::Receiver<Snapshot>>,
}

/// The cause of a failure that the kubelet imposes on a Pod.
pub(super) struct Failure {
    /// The Pod's `status.reason`.
    pub reason: Cow<'static, str>,
    pub message: String,
    /// Whether the Pod failed admission, and so never had containers.
    pub is_rejection: bool,
    /// The message of the `DisruptionTarget` condition, if the node has evicted or preempted the Pod.
    pub disruption: Option<String>,
}

impl Failure {
    pub fn new(reason: &'static str, message: String) -> Box<Self> {
        Box::new(Self { reason: reason.into(), message, is_rejection: false, disruption: None })
    }

    /// Node pressure also causes rejections with this reason.
    pub fn is_eviction(&self) -> bool {
        self.reason == EVICTED
    }
}

impl Worker {
    pub(super) fn apply_admission(&mut self, AdmissionResult { rejected, predecessors }: AdmissionResult) {
        if let Some(AdmissionRejection { reason, message }) = rejected {
            self.context.recorder.pod(&self.pod, Severity::Warning, reason.clone(), &*message);
            let message = format!("Pod was rejected: {message}");
            self.failure = Some(Box::new(Failure { reason, message, is_rejection: true, disruption: None }));
        }

        self.predecessors = predecessors;
        self.await_predecessors();
    }

    /// Returns whether other Pods have yet to terminate, and makes sure that their termination triggers a sync.
    pub(super) fn await_predecessors(&mut self) -> bool {
        if self.predecessors.is_empty() {
            return false;
        }
        if self.in_flight.contains(&Operation::AwaitPredecessors) {
            return true;
        }

        let predecessors = self.predecessors.clone();
        self.spawn(Operation::AwaitPredecessors, async move {
            for mut other in predecessors {
                // A closed channel means that the worker has finished, so its Pod has terminated too.
                let _ = other.wait_for(Snapshot::is_terminal).await;
            }
            OperationResult::PredecessorsTerminated
        });
        true
    }

    pub(super) fn evict(&mut self, Eviction { reason, message, disruption }: Eviction) {
        // A Pod that has already failed keeps its original reason. One that is being deleted loses its grace period.
        let can_be_evicted = self.stage_is_running() || reason == EVICTED && !self.has_stopped();
        if can_be_evicted && self.failure.is_none() {
            self.context.recorder.pod(&self.pod, Severity::Warning, reason, &*message);
            let disruption = Some(disruption);
            self.failure = Some(Box::new(Failure { reason: reason.into(), message, is_rejection: false, disruption }));
        }
    }
}
