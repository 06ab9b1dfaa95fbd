//! Reports the Pod's status, with one request in flight at a time.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kubelet_base::{
    pod::PodExt,
    resources::{requests, to_resource_list},
    retry::OPERATION_BACKOFF,
};
use tokio::{sync::watch, time::Instant};

use super::{NextSync, Worker, hooks};
use crate::{
    backoff::Retry,
    pod::{
        observed_pod::ContainerId,
        operations::{self, Operation, OperationResult},
    },
    status::{StatusInputs, WriteBackoff, generate, is_reported, status_patch},
    throttle::Ticket,
};

#[derive(Default)]
pub(super) struct Status {
    /// The latest status, while it differs from the API server's.
    pub unreported: Option<Arc<PodStatus>>,
    /// Held from before the patch is computed until its response.
    pub ticket: Ticket,
    /// The patch in flight and the Pod that it applies to.
    sent: Option<Arc<(serde_json::Value, Arc<Pod>)>>,
    retry: Retry,
    write_backoff: WriteBackoff,
    /// Held while the API server may still have an earlier kubelet's readiness.
    stale: Option<watch::Receiver<()>>,
}

impl Status {
    pub fn new(stale: Option<watch::Receiver<()>>) -> Self {
        Self { stale, ..Self::default() }
    }

    pub fn is_writing(&self) -> bool {
        self.sent.is_some()
    }

    /// Forgets the patch in flight, whose operation was aborted or has panicked.
    pub fn abort_write(&mut self) {
        self.sent = None;
        self.ticket = Ticket::Unused;
    }
}

impl Worker {
    /// Computes the Pod's current status.
    fn current_status(&self) -> PodStatus {
        let probe = |id: &ContainerId, kind| self.probes.results.get(id.as_str(), kind);
        // A terminating Pod keeps serving while it is ready, and its endpoints show that it terminates.
        let is_leaving = |id: &ContainerId| {
            self.context.is_shutting_down() || self.stage_is_running() && self.in_flight.is_stopping(id)
        };
        let runtime_name = self.context.runtime_name.load();
        let observed = hooks::mask_starting(&self.pod, &self.observed, |name| self.in_flight.is_starting(name));
        let allocated = to_resource_list(&requests(&self.pod));
        let failure = self.failure.as_deref();
        let status = generate(
            &self.pod,
            &StatusInputs {
                observed: &observed,
                probe: &probe,
                records: &self.containers,
                is_leaving: &is_leaving,
                round: self.round(),
                allocated: allocated.as_ref(),
                pod_resources: &self.resize.pod_resources.status,
                resizing: &self.resize.state,
                terminated: self.has_stopped(),
                rejected: failure.is_some_and(|failure| failure.is_rejection),
                failure: failure.map(|failure| (&*failure.reason, failure.message.as_str())),
                disruption: failure.and_then(|failure| failure.disruption.as_deref()),
                runtime_name: &runtime_name,
                node_ips: &self.context.node.ips,
                first_seen: self.first_seen,
                now: self.context.config.clock.now(),
            },
        );
        self.with_device_status(status)
    }

    /// Returns whether the current status differs from the API server's.
    pub(super) fn has_unreported(&self) -> bool {
        status_patch(&self.pod, &self.current_status()).is_some()
    }

    pub(super) fn report(&mut self, next_sync: &mut NextSync) {
        let is_queued = !self.deleted && !self.defers_status() && self.write_status(next_sync);
        if !is_queued && !self.status.is_writing() {
            self.status.ticket = Ticket::Unused;
            self.status.stale = None;
        }
    }

    /// Patches the status if it has changed. Returns whether the patch is waiting for a slot.
    fn write_status(&mut self, next_sync: &mut NextSync) -> bool {
        let status = self.current_status();
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            // Release before reporting, because a replacement Pod may arrive right after.
            self.context.allocations.release(self.pod.uid());
        }

        if self.pod.is_static() && self.pod.status.as_ref() != Some(&status) {
            // A static Pod's previous status is not stored anywhere else.
            Arc::make_mut(&mut self.pod).status = Some(status.clone());
        }

        let Some(api_pod) = self.api_pod().filter(|api_pod| !is_reported(api_pod, &status)) else {
            self.status.unreported = None;
            return false;
        };
        let status = self.status.unreported.insert(Arc::new(status)).clone();
        if self.status.is_writing() || next_sync.waits_for(&self.status.retry) {
            return false;
        }
        if !self.status.ticket.request(&self.context.throttles.writes) {
            return true;
        }

        match status_patch(&api_pod, &status) {
            None => self.status.unreported = None,
            Some(patch) => match self.status.write_backoff.blocked_until(&patch, Instant::now()) {
                Some(deadline) => next_sync.at(deadline),
                None => self.send_patch(api_pod, patch),
            },
        }
        false
    }

    fn send_patch(&mut self, api_pod: Arc<Pod>, patch: serde_json::Value) {
        tracing::debug!(pod = self.pod.display(), %patch, "patching pod status");
        let sent = self.status.sent.insert(Arc::new((patch, api_pod))).clone();
        let context = self.context.clone();
        self.spawn(Operation::PatchStatus, async move {
            OperationResult::Status(operations::write_status(&context, &sent.1, &sent.0).await)
        });
    }

    /// Returns the API object to patch: the Pod itself, or a static Pod's mirror Pod if it exists yet.
    fn api_pod(&self) -> Option<Arc<Pod>> {
        if self.pod.is_static() { self.context.mirrors.of(&self.pod) } else { Some(self.pod.clone()) }
    }

    /// Records the start-up time if a patch has changed the phase to `Running`. A mirror Pod may be newer than its Pod.
    fn record_start(&self, before: Option<&PodStatus>, after: Option<&PodStatus>) {
        let is_running =
            |status: Option<&PodStatus>| status.and_then(|status| status.phase.as_deref()) == Some("Running");
        if !is_running(before) && is_running(after) && !self.pod.is_static() {
            let elapsed = self.context.config.clock.now().duration_since(self.first_seen);
            self.context.metrics.pod_started(elapsed.try_into().unwrap_or_default());
        }
    }

    pub(super) fn on_status_patched(&mut self, outcome: Result<Arc<Pod>, kube::Error>) {
        let sent = self.status.sent.take();
        self.status.ticket = Ticket::Unused;
        match outcome {
            Ok(pod) if pod.metadata.uid == self.pod.metadata.uid || self.pod.is_static() => {
                self.status.retry = Retry::default();
                if let Some((patch, before)) = sent.as_deref() {
                    let before = before.status.as_ref();
                    let after = pod.status.as_ref();
                    self.status.write_backoff.record_response(patch, before, after, Instant::now());
                    self.record_start(before, after);
                }

                if self.pod.is_static() {
                    self.context.mirrors.update_from_response(pod);
                } else {
                    self.update_pod(pod);
                }
            }
            // A new Pod has taken the name.
            Ok(_) => self.deleted = true,
            Err(kube::Error::Api(status)) if status.code == 404 && !self.pod.is_static() => self.deleted = true,
            Err(error) => {
                // A conflict means either a new Pod with this name or a race. The watch will resolve it.
                tracing::debug!(%error, "failed to patch pod status");
                self.status.retry.fail(&OPERATION_BACKOFF);
            }
        }
    }
}
