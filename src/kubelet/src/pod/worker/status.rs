//! Reports the Pod's status as soon as it changes, with one request in flight at a time.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::sync::Arc;
use tokio::time::Instant;

use super::{NextSync, Worker, hooks};
use crate::{
    pod::{
        operations::{self, OperationResult},
        traits::PodExt,
    },
    status::{StatusInputs, generate, status_patch},
};

impl Worker {
    /// Computes the Pod's current status.
    fn current_status(&self) -> PodStatus {
        let results = &self.results;
        let probe = |id: &str, kind| results.get(id, kind);
        let runtime_name = self.context.runtime_name.load();
        let node = self.context.node.load();
        let observed = hooks::mask_starting(&self.pod, &self.observed, &self.starting);
        generate(
            &self.pod,
            &StatusInputs {
                observed: &observed,
                probe: &probe,
                waiting: &self.waiting,
                restarting: &self.restarting,
                allocated: self.resize.allocated.as_ref(),
                applied: &self.resize.applied,
                pod_resources: &self.resize.pod_resources.status,
                resizing: &self.resize.state,
                terminated: self.has_stopped(),
                rejected: self.rejected,
                failure: self.failure.as_ref().map(|(reason, message)| (&**reason, message.as_str())),
                disruption: self.disruption.as_deref(),
                runtime_name: &runtime_name,
                node_ips: &node.ips,
                first_seen: self.first_seen,
                now: self.context.config.clock.now(),
            },
        )
    }

    /// Returns whether the current status differs from the API server's.
    pub(super) fn has_unreported(&self) -> bool {
        status_patch(&self.pod, &self.current_status()).is_some()
    }

    pub(super) fn report(&mut self, next_sync: &mut NextSync) {
        if self.deleted {
            return;
        }

        let status = self.current_status();
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            // Release before reporting, because a replacement Pod may arrive right after.
            self.context.allocations.release(self.pod.uid());
        }

        let api_pod = self.api_pod();
        let patch = api_pod.as_ref().and_then(|api_pod| status_patch(api_pod, &status));
        if self.pod.is_static() && self.pod.status.as_ref() != Some(&status) {
            // A static Pod's previous status is not stored anywhere else.
            Arc::make_mut(&mut self.pod).status = Some(status.clone());
        }

        self.status.last = Some(status);
        let (Some(api_pod), Some(patch)) = (api_pod, patch) else { return };
        if self.status.busy {
            return;
        }

        let now = Instant::now();
        let failed = self.status.not_before.filter(|deadline| *deadline > now);
        if let Some(deadline) = failed.or_else(|| self.status.write_backoff.blocked_until(&patch, now)) {
            return next_sync.at(deadline);
        }

        self.status.busy = true;
        self.status.sent = Some((patch.clone(), api_pod.status.clone()));
        tracing::debug!(pod = self.pod.display(), %patch, "patching pod status");
        let context = self.context.clone();
        self.spawn(async move { OperationResult::Status(operations::write_status(&context, &api_pod, &patch).await) });
    }

    /// Returns the API object to patch: the Pod itself, or a static Pod's mirror Pod if it exists yet.
    fn api_pod(&self) -> Option<Arc<Pod>> {
        if self.pod.is_static() { self.context.mirrors.of(&self.pod) } else { Some(self.pod.clone()) }
    }

    pub(super) fn on_status_patched(&mut self, outcome: Result<Pod, kube::Error>) {
        self.status.busy = false;
        match outcome {
            Ok(pod) if pod.metadata.uid == self.pod.metadata.uid || self.pod.is_static() => {
                self.status.failures = 0;
                self.status.not_before = None;
                if let Some((sent, before)) = self.status.sent.take() {
                    self.status.write_backoff.record_response(
                        &sent,
                        before.as_ref(),
                        pod.status.as_ref(),
                        Instant::now(),
                    );
                }

                if self.pod.is_static() {
                    self.context.mirrors.update_from_response(pod);
                } else {
                    self.update_pod(Arc::new(pod));
                }
            }
            // A new Pod has taken the name.
            Ok(_) => self.deleted = true,
            Err(kube::Error::Api(status)) if status.code == 404 && !self.pod.is_static() => self.deleted = true,
            Err(error) => {
                // A conflict means either a new Pod with this name or a race. The watch will resolve it.
                tracing::debug!(%error, "failed to patch pod status");
                self.status.not_before = Some(Instant::now() + operations::retry_delay(self.status.failures));
                self.status.failures += 1;
            }
        }
    }
}
