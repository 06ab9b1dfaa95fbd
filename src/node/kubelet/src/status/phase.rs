//! Computes the Pod phase from container statuses.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use kubelet_base::pod::{PodExt, is_sidecar};

use crate::pod::restart::restarts_after;

/// The number of containers in each state.
#[derive(Default)]
struct StateCounts {
    /// Init containers that have not completed.
    initializing: usize,
    /// Sidecars that have not started.
    starting: usize,
    unknown: usize,
    running: usize,
    waiting: usize,
    stopped: usize,
    succeeded: usize,
    /// Stopped containers that will not restart.
    done: usize,
}

/// Returns `Pending`, `Running`, `Succeeded` or `Failed`. A `terminated` Pod restarts nothing regardless of restart
/// policies, and an `initialized` Pod stays initialized.
pub(super) fn phase(
    pod: &Pod,
    init: &[ContainerStatus],
    main: &[ContainerStatus],
    terminated: bool,
    initialized: bool,
) -> &'static str {
    let mut count = StateCounts::default();
    for container in pod.init_containers() {
        let status = find(init, container);
        if is_sidecar(container) {
            count.sidecar(status);
        } else if status.is_some_and(|status| failed_permanently(pod, container, status)) {
            return "Failed";
        } else {
            let has_exited = status.is_some_and(|status| exit_code(status).is_some());
            count.initializing += usize::from(!has_exited && !initialized);
        }
    }

    for container in pod.containers() {
        count.container(pod, container, find(main, container));
    }

    let StateCounts { initializing, starting, unknown, running, waiting, stopped, succeeded, done } = count;
    let is_pending = initializing > 0 || starting > 0 && !initialized || waiting > 0 || unknown > 0;
    match (is_pending, terminated) {
        (true, true) if running == 0 => "Failed",
        (true, _) => "Pending",
        (false, _) if running > 0 => "Running",
        (false, _) if stopped == 0 => "Pending",
        (false, false) if stopped > done => "Running",
        (false, _) => {
            if stopped == succeeded {
                "Succeeded"
            } else {
                "Failed"
            }
        }
    }
}

fn find<'s>(statuses: &'s [ContainerStatus], container: &Container) -> Option<&'s ContainerStatus> {
    statuses.iter().find(|status| status.name == container.name)
}

/// Returns the exit code of a container that is terminated or waiting to restart.
fn exit_code(status: &ContainerStatus) -> Option<i32> {
    let state = status.state.as_ref()?;
    let last = || status.last_state.as_ref()?.terminated.as_ref();
    let end = state.terminated.as_ref().or_else(|| state.waiting.as_ref().and_then(|_| last()))?;
    Some(end.exit_code)
}

fn failed_permanently(pod: &Pod, container: &Container, status: &ContainerStatus) -> bool {
    exit_code(status).is_some_and(|code| code != 0 && !restarts_after(pod, container, code))
}

impl StateCounts {
    fn sidecar(&mut self, status: Option<&ContainerStatus>) {
        let state = status.and_then(|status| status.state.as_ref());
        match (status, state) {
            (Some(status), Some(state)) if state.running.is_some() => {
                self.running += 1;
                self.starting += usize::from(status.started != Some(true));
            }
            // An exited sidecar does not affect the phase.
            (Some(status), _) if exit_code(status).is_some() => {}
            (Some(_), Some(state)) if state.waiting.is_some() => {
                self.waiting += 1;
                self.starting += 1;
            }
            _ => {
                self.unknown += 1;
                self.starting += 1;
            }
        }
    }

    fn container(&mut self, pod: &Pod, container: &Container, status: Option<&ContainerStatus>) {
        let state = status.and_then(|status| status.state.as_ref());
        match (status.and_then(exit_code), state) {
            (Some(code), _) => {
                self.stopped += 1;
                self.succeeded += usize::from(code == 0 && state.is_some_and(|state| state.terminated.is_some()));
                self.done += usize::from(!restarts_after(pod, container, code));
            }
            (None, Some(state)) if state.running.is_some() => self.running += 1,
            (None, Some(state)) if state.waiting.is_some() => self.waiting += 1,
            _ => self.unknown += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn phase_of(spec: Value, init: Value, main: Value) -> &'static str {
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
        let statuses = |list: Value| -> Vec<ContainerStatus> { serde_json::from_value(list).expect("statuses") };
        phase(&pod, &statuses(init), &statuses(main), false, false)
    }

    fn ended(name: &str, code: i32) -> Value {
        json!({"name": name, "state": {"terminated": {"exitCode": code}}})
    }

    #[test]
    fn container_restart_rules_determine_pod_failure() {
        let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
        let container = json!({"name": "c", "restartPolicy": "Never", "restartPolicyRules": rules});
        let spec = json!({"restartPolicy": "Never", "containers": [container]});
        assert_eq!(phase_of(spec.clone(), json!([]), json!([ended("c", 42)])), "Running");
        assert_eq!(phase_of(spec.clone(), json!([]), json!([ended("c", 1)])), "Failed");
        assert_eq!(phase_of(spec, json!([]), json!([ended("c", 0)])), "Succeeded");
        let spec = json!({"restartPolicy": "Always", "containers": [{"name": "c", "restartPolicy": "Never"}]});
        assert_eq!(phase_of(spec, json!([]), json!([ended("c", 1)])), "Failed");
    }

    #[test]
    fn pod_is_pending_until_init_container_fails_permanently() {
        let waiting = json!([{"name": "c", "state": {"waiting": {}}}]);
        for (policy, code, phase) in
            [("Always", 1, "Pending"), ("OnFailure", 1, "Pending"), ("Never", 1, "Failed"), ("Never", 0, "Pending")]
        {
            let spec =
                json!({"restartPolicy": policy, "containers": [{"name": "c"}], "initContainers": [{"name": "i"}]});
            assert_eq!(phase_of(spec, json!([ended("i", code)]), waiting.clone()), phase, "{policy} {code}");
        }
    }
}
