//! Fails a Pod that cannot start on a failed disk, so that its controller replaces it on another node.

use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;

use super::{Eviction, Worker};
use crate::{eviction::EVICTED, pod::operations::OperationResult};

/// Whether a controller would replace the Pod through the scheduler. One whose template sets `nodeName` has no
/// `PodScheduled` condition before the kubelet's first status, and its replacement would return at once.
pub(super) fn is_reschedulable(pod: &Pod) -> bool {
    let has_controller = pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true));
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    has_controller && !pod.is_static() && conditions.any(|condition| condition.type_ == "PodScheduled")
}

impl Worker {
    /// Has the disk checked after the first of consecutive failures to start.
    pub(super) fn track_start(&mut self, result: &OperationResult) {
        let has_failed = match result {
            OperationResult::Started(_, outcome) => outcome.is_err(),
            OperationResult::Sandbox(Err(_)) | OperationResult::Image(_, Err(_)) => true,
            OperationResult::Volumes(_, Err(_)) if self.volumes.ready.is_none() => true,
            _ => return,
        };

        if has_failed && !self.disk.has_failed_to_start {
            self.context.disk_health.suspect();
        }
        self.disk.has_failed_to_start = has_failed;
    }

    pub(super) fn check_disk_fault(&mut self) {
        if !self.disk.has_failed_to_start || !self.disk.is_reschedulable || self.failure.is_some() {
            return;
        }
        // A Pod that has started keeps the containers that still run.
        let is_pending = self.pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Pending"));
        if !is_pending && self.running_containers() > 0 {
            return;
        }
        let Some(fault) = self.context.disk_health.fault_that_repels(&self.pod) else { return };

        let message = format!("The node cannot start the Pod: {fault}");
        self.evict(Eviction { reason: EVICTED, message: message.clone(), disruption: message });
    }
}
