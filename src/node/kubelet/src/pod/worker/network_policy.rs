//! Reports the Pod's IPs to the [`NetworkPolicyHook`](crate::NetworkPolicyHook), and holds back the containers of a new
//! sandbox until its policies are in force.

use std::net::IpAddr;

use kubelet_base::{events::Severity, pod::PodExt, retry::OPERATION_BACKOFF};

use super::{NextSync, Worker};
use crate::{
    backoff::Retry,
    network_policy::EnforcementError,
    pod::{
        observed_pod::Phase,
        operations::{Operation, OperationResult},
    },
};

/// The enforcement state of the sandbox that was last reported to the hook.
pub(super) struct Enforcement {
    sandbox_id: String,
    ips: Vec<IpAddr>,
    in_force: bool,
    retry: Retry,
}

impl Worker {
    /// Whether containers may start in the current sandbox.
    pub(super) fn is_network_policy_in_force(&self) -> bool {
        self.context.config.network_policy.is_none()
            || self.pod.is_host_network()
            || self.sandbox.enforcement.as_ref().is_some_and(|enforcement| enforcement.in_force)
    }

    pub(super) fn is_awaiting_network_policy(&self) -> bool {
        let Some(enforcement) = &self.sandbox.enforcement else { return false };
        self.in_flight.contains(&Operation::AwaitNetworkPolicy(enforcement.sandbox_id.clone()))
    }

    pub(super) fn sync_network_policy(&mut self, next_sync: &mut NextSync) {
        let Some(hook) = self.context.config.network_policy.clone() else { return };
        let sandbox = self.observed.sandbox().filter(|sandbox| sandbox.ready && !sandbox.ips.is_empty());
        let Some(sandbox) = sandbox.filter(|_| !self.pod.is_host_network()) else { return self.release_ips() };

        if self.sandbox.enforcement.as_ref().is_none_or(|enforcement| enforcement.sandbox_id != sandbox.id) {
            let ips: Vec<IpAddr> = sandbox.ips.iter().filter_map(|ip| ip.parse().ok()).collect();
            hook.update_pod(&self.pod, &ips);
            // An earlier kubelet has waited for the policies of a running container, whose connections must not be
            // reset.
            let in_force = self
                .observed
                .alive()
                .any(|container| container.sandbox_id == sandbox.id && container.phase == Phase::Running);
            let sandbox_id = sandbox.id.clone();
            self.sandbox.enforcement = Some(Enforcement { sandbox_id, ips, in_force, retry: Retry::default() });
        }

        let Some(enforcement) = &self.sandbox.enforcement else { return };
        let is_due = !enforcement.in_force && self.stage_is_running() && !self.is_awaiting_network_policy();
        if !is_due || next_sync.waits_for(&enforcement.retry) {
            return;
        }

        let sandbox_id = enforcement.sandbox_id.clone();
        let enforced = hook.wait_until_enforced(&self.pod, &enforcement.ips);
        let operation = Operation::AwaitNetworkPolicy(sandbox_id.clone());
        self.spawn(operation, async move { OperationResult::NetworkPolicy(sandbox_id, enforced.await) });
    }

    pub(super) fn on_network_policy_enforced(&mut self, sandbox_id: &str, outcome: Result<(), EnforcementError>) {
        let Some(enforcement) = self.sandbox.enforcement.as_mut().filter(|current| current.sandbox_id == sandbox_id)
        else {
            return;
        };

        enforcement.in_force = outcome.is_ok();
        if let Err(error) = outcome {
            enforcement.retry.fail(&OPERATION_BACKOFF);
            let message = format!("Not starting containers until the Pod's network policies are in force: {error}");
            self.context.recorder.pod(&self.pod, Severity::Warning, "FailedNetworkPolicy", message);
        }
    }

    pub(super) fn report_labels(&self) {
        if let (Some(hook), Some(enforcement)) = (&self.context.config.network_policy, &self.sandbox.enforcement) {
            hook.update_pod(&self.pod, &enforcement.ips);
        }
    }

    /// Not done on drop, because Pods keep running, and must stay isolated, when the kubelet stops.
    pub(super) fn release_ips(&mut self) {
        if let (Some(hook), Some(_)) = (&self.context.config.network_policy, self.sandbox.enforcement.take()) {
            hook.remove_pod(&self.pod);
        }
    }
}
