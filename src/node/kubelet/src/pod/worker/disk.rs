//! Evicts a Pod that exceeds its local storage limits.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kubelet_base::{events::Severity, pod::PodExt};
use tokio::time::Instant;

use super::{Failure, LocalData, NextSync, Worker, disk_fault};
use crate::{
    backoff::Retry,
    eviction::{EVICTED, Limits},
    pod::operations::{Operation, OperationResult},
};

/// The upstream eviction monitoring period.
const CHECK_PERIOD: Duration = Duration::from_secs(10);
/// The next check waits at least this many times the duration of the last, so measuring takes at most 1 % of the time.
const IDLE_FACTOR: u32 = 100;

#[derive(Default)]
pub(super) struct Disk {
    next_check: Retry,
    pub local_data: LocalData,
    /// Whether to remove the Pod's local data once it has terminated, to relieve disk pressure.
    pub reclaim_requested: bool,
    /// Whether the last attempt to start a container, or to prepare for that, has failed.
    pub has_failed_to_start: bool,
    /// The result of [`disk_fault::is_reschedulable`] when the Pod arrived.
    pub is_reschedulable: bool,
}

impl Disk {
    pub fn new(pod: &Pod) -> Self {
        Self { is_reschedulable: disk_fault::is_reschedulable(pod), ..Self::default() }
    }
}

impl Worker {
    /// Periodically measures the disk usage of a Pod that has storage limits.
    pub(super) fn check_disk_limits(&mut self, next_sync: &mut NextSync) {
        let limits = self.volumes.ready.as_ref().and_then(|volumes| Limits::of(&self.pod, volumes));
        let Some(limits) = limits.filter(|_| !self.pod.is_critical()) else { return };
        if self.in_flight.contains(&Operation::MeasureDisk) || next_sync.waits_for(&self.disk.next_check) {
            return;
        }

        let context = self.context.clone();
        let pod = self.pod.clone();
        let observed = self.observed.clone();
        self.spawn(Operation::MeasureDisk, async move {
            let start = Instant::now();
            let exceeded = limits.exceeded_message(&context, &pod, &observed).await;
            OperationResult::DiskMeasured(exceeded, start.elapsed())
        });
    }

    pub(super) fn on_disk_measured(&mut self, exceeded: Option<String>, elapsed: Duration) {
        let delay = CHECK_PERIOD.max(elapsed.saturating_mul(IDLE_FACTOR));
        self.disk.next_check = Retry::after(delay);
        if let Some(message) = exceeded.filter(|_| self.failure.is_none()) {
            self.context.recorder.pod(&self.pod, Severity::Warning, EVICTED, &*message);
            self.failure = Some(Failure::new(EVICTED, message));
        }
    }
}
