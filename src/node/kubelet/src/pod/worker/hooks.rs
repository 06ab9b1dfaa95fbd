//! The ordering effects of postStart hooks. Until its hook returns, a container is not reported as running, so it is
//! not probed and gets no Service traffic, and later containers do not start. Proxies rely on this to start before the
//! application.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::pod::PodExt;

use crate::pod::observed_pod::{ObservedPod, Phase};

fn has_hook(container: &Container) -> bool {
    container.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.post_start.is_some())
}

/// Returns `observed` with containers that are still in their postStart hook shown as created rather than running.
pub(super) fn mask_starting<'o>(
    pod: &Pod,
    observed: &'o ObservedPod,
    is_starting: impl Fn(&str) -> bool,
) -> Cow<'o, ObservedPod> {
    let all = || pod.init_containers().iter().chain(pod.containers());
    let hooked: Vec<&str> = all()
        .filter(|container| has_hook(container) && is_starting(&container.name))
        .map(|container| container.name.as_str())
        .collect();
    if hooked.is_empty() {
        return Cow::Borrowed(observed);
    }

    let mut masked = observed.clone();
    for container in &mut masked.containers {
        if container.phase == Phase::Running && hooked.contains(&container.name.as_str()) {
            container.phase = Phase::Created;
        }
    }
    Cow::Owned(masked)
}

/// Returns whether the container at `index` must wait for the postStart hook of an earlier container.
pub(super) fn is_blocked(pod: &Pod, index: usize, is_starting: impl Fn(&str) -> bool) -> bool {
    pod.containers().iter().take(index).any(|before| has_hook(before) && is_starting(&before.name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::observed_pod::tests::{container, sandbox};

    #[test]
    fn post_start_hook_blocks_own_and_later_containers() {
        let hook = json!({"postStart": {"exec": {"command": ["true"]}}});
        let containers = json!([{"name": "a"}, {"name": "proxy", "lifecycle": hook}, {"name": "c"}]);
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": containers}})).expect("a pod");
        let mut observed = ObservedPod::default();
        observed.merge_sandbox(sandbox("s", 0, true));
        for name in ["a", "proxy"] {
            observed.merge_container(container(name, "s", 0, Phase::Running));
        }

        let is_starting = |name: &str| name == "a" || name == "proxy";
        let phase = |observed: &ObservedPod, name| observed.current(name).map(|container| container.phase);
        let while_starting = mask_starting(&pod, &observed, is_starting);
        assert_eq!(phase(&while_starting, "a"), Some(Phase::Running));
        assert_eq!(phase(&while_starting, "proxy"), Some(Phase::Created));
        assert_eq!(phase(&mask_starting(&pod, &observed, |_| false), "proxy"), Some(Phase::Running));

        let blocked = |index| is_blocked(&pod, index, is_starting);
        assert_eq!([0, 1, 2].map(blocked), [false, false, true]);
        assert!(!is_blocked(&pod, 2, |name| name == "a"));
    }
}
