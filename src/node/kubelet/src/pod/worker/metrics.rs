//! Records how long a worker is busy, the starts of Pods with a user namespace, and the exits of containers.

use kubelet_base::pod::PodExt;

use super::Worker;
use crate::pod::observed_pod::ObservedContainer;

/// The reason that runtimes report for a container whose process could not be started.
const START_ERROR: &str = "StartError";

impl Worker {
    /// Ends the period in which operations were in flight, if there is one.
    pub(super) fn record_busy_time(&mut self) {
        let Some((since, was_new)) = self.busy_since.take() else { return };
        let operation = match (self.stage_is_running(), was_new) {
            (true, true) => "create",
            (true, false) => "sync",
            (false, _) => "kill",
        };
        self.context.metrics.worker_finished(operation, since.elapsed());
    }

    /// Counts an attempt to create the Pod's sandbox.
    pub(super) fn count_sandbox_start(&mut self) {
        if self.pod.pod_spec().is_some_and(|spec| spec.host_users == Some(false)) {
            self.context.metrics.user_namespaced_pod_started();
            self.sandbox.counts_start_error = true;
        }
    }

    /// Counts a failure of the sandbox or of its first containers, at most once for each attempt.
    pub(super) fn count_start_error(&mut self) {
        if std::mem::take(&mut self.sandbox.counts_start_error) {
            self.context.metrics.user_namespaced_pod_failed();
        }
    }

    /// Counts a container that has exited, unless it did so under an earlier kubelet.
    pub(super) fn count_exit(&mut self, container: &ObservedContainer) {
        if i128::from(container.finished_at) < self.first_seen.as_nanosecond() {
            return;
        }

        if container.reason == START_ERROR {
            self.count_start_error();
        }

        let container_type = if self.pod.init_containers().iter().any(|init| init.name == container.name) {
            "init_container"
        } else if self.pod.containers().iter().any(|regular| regular.name == container.name) {
            "container"
        } else {
            "ephemeral_container"
        };
        self.context.metrics.container_terminated(container_type, container.exit_code, &container.reason);
    }
}
