//! The `RestartAllContainers` action of `restartPolicyRules`.
//!
//! Each restart of all containers begins a *round*, and every container instance is annotated with the round in which
//! it was created. The Pod's round is therefore a function of the runtime's state, and survives a kubelet restart.
//! Instances of earlier rounds are *superseded*: they are killed, and the Pod starts again as if they did not exist.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::pod::PodExt;

use super::{
    observed_pod::{ObservedContainer, ObservedPod, Phase},
    restart::matching_action,
};

/// The container annotation that holds the round, unless it is 0.
pub const ANNOTATION: &str = "coracle.dev/restart-round";
const ACTION: &str = "RestartAllContainers";

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.init_containers().iter().chain(pod.containers())
}

/// Returns whether any container has a rule with this action.
pub fn has_rule(pod: &Pod) -> bool {
    containers(pod)
        .flat_map(|container| container.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == ACTION)
}

/// Returns the Pod's round: that of its newest instances, or the next one if the exit of one of them matches a rule.
pub fn current(pod: &Pod, observed: &ObservedPod) -> u32 {
    let newest = observed.containers.iter().map(|instance| instance.round).max().unwrap_or(0);
    let ends_round = |container: &Container| {
        let exited = observed.latest(&container.name).filter(|instance| instance.phase == Phase::Exited);
        exited.is_some_and(|exited| {
            exited.round == newest && matching_action(container, exited.exit_code) == Some(ACTION)
        })
    };
    newest.saturating_add(containers(pod).any(ends_round).into())
}

/// Returns whether no container has been created in `round` yet, although an earlier round has ended.
pub fn is_beginning(observed: &ObservedPod, round: u32) -> bool {
    round > 0 && observed.containers.iter().all(|instance| instance.round < round)
}

/// Returns whether `instance` belongs to an earlier round. Ephemeral containers never restart, so they do not.
pub fn is_superseded(pod: &Pod, instance: &ObservedContainer, round: u32) -> bool {
    instance.round < round && containers(pod).any(|container| container.name == instance.name)
}

/// Returns whether a container that has run before has yet to start in `round`.
pub fn is_incomplete(pod: &Pod, observed: &ObservedPod, round: u32) -> bool {
    containers(pod).filter_map(|container| observed.latest(&container.name)).any(|instance| instance.round < round)
}

/// Returns `observed` without its superseded instances.
pub fn without_superseded<'o>(pod: &Pod, mut observed: Cow<'o, ObservedPod>, round: u32) -> Cow<'o, ObservedPod> {
    if round > 0 {
        observed.to_mut().containers.retain(|instance| !is_superseded(pod, instance, round));
    }
    observed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::observed_pod::tests::container;

    fn round_after(exits: &[(&str, u32, i32)]) -> u32 {
        let rule =
            |action, operator, code| json!({"action": action, "exitCodes": {"operator": operator, "values": [code]}});
        let rules = [rule("Restart", "In", 1), rule(ACTION, "NotIn", 0)];
        let containers = ["a", "b"].map(|name| json!({"name": name, "restartPolicyRules": rules}));
        let pod = serde_json::from_value(json!({"metadata": {}, "spec": {"containers": containers}})).expect("a pod");

        let mut observed = ObservedPod::default();
        for &(name, round, exit_code) in exits {
            observed.merge_container(ObservedContainer {
                round,
                exit_code,
                ..container(name, "s", round, Phase::Exited)
            });
        }
        current(&pod, &observed)
    }

    #[test]
    fn first_matching_rule_decides() {
        assert_eq!([0, 1, 2].map(|code| round_after(&[("a", 0, code)])), [0, 0, 1]);
    }

    #[test]
    fn containers_killed_for_a_round_do_not_begin_another() {
        assert_eq!(round_after(&[("a", 0, 2), ("b", 0, 137)]), 1);
        assert_eq!(round_after(&[("a", 0, 2), ("b", 0, 137), ("a", 1, 0)]), 1);
        assert_eq!(round_after(&[("a", 0, 2), ("b", 0, 137), ("a", 1, 2)]), 2);
    }
}
