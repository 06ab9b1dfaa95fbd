//! Container restart policy.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::pod::PodExt;

use super::observed_pod::{ObservedContainer, ObservedPod, Phase};

/// The exit reason that the runtime reports for a container that was lost when the runtime crashed.
const STATUS_UNKNOWN: &str = "ContainerStatusUnknown";
/// A container that had run this long when the runtime crashed is assumed not to be the cause.
const STABLE_AFTER: Duration = crate::backoff::INITIAL_DELAY;

/// Returns whether `container` should be started: it has never run, or it exited and its policy requires a restart.
pub fn should_start(pod: &Pod, container: &Container, observed: &ObservedPod) -> bool {
    if pod.is_deleted() {
        return false;
    }

    match observed.current(&container.name) {
        Some(status) => match status.phase {
            Phase::Running => false,
            // Creating and starting are one operation, so this start was interrupted.
            Phase::Created | Phase::Unknown => true,
            Phase::Exited => restarts_after(pod, container, status.exit_code),
        },
        // It may have run to completion in an earlier sandbox.
        None => match observed.latest(&container.name) {
            Some(earlier) if earlier.phase == Phase::Exited => restarts_after(pod, container, earlier.exit_code),
            _ => true,
        },
    }
}

/// Returns whether a container restarts after `exit_code`, checking its rules, its own policy and then the Pod's.
pub fn restarts_after(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    if matching_action(container, exit_code).is_some() {
        return true;
    }

    match policy(pod, container) {
        "Never" => false,
        "OnFailure" => exit_code != 0,
        _ => true,
    }
}

/// Returns the action of the container's first restart rule that matches `exit_code`.
pub fn matching_action(container: &Container, exit_code: i32) -> Option<&str> {
    let rule = container.restart_policy_rules.iter().flatten().find(|rule| {
        let Some(exit_codes) = &rule.exit_codes else { return false };
        let listed = exit_codes.values.as_ref().is_some_and(|values| values.contains(&exit_code));
        match exit_codes.operator.as_str() {
            "In" => listed,
            "NotIn" => !listed,
            _ => false,
        }
    });
    rule.map(|rule| rule.action.as_str())
}

/// Returns whether a container restarts after a failure with an unknown exit code, to which no rule applies.
pub fn restarts_on_failure(pod: &Pod, container: &Container) -> bool {
    policy(pod, container) != "Never"
}

fn policy<'p>(pod: &'p Pod, container: &'p Container) -> &'p str {
    container.restart_policy.as_deref().unwrap_or_else(|| pod.restart_policy())
}

/// Returns the exit time if the container's restart is subject to backoff. A container lost in a runtime crash restarts
/// without backoff, unless it had only just started and so may have caused the crash.
pub fn failed_at(container: &ObservedContainer) -> Option<Timestamp> {
    let ran = Duration::from_nanos(u64::try_from(container.finished_at - container.started_at).unwrap_or(0));
    if container.phase != Phase::Exited || container.reason == STATUS_UNKNOWN && ran >= STABLE_AFTER {
        return None;
    }
    Timestamp::from_nanosecond(i128::from(container.finished_at)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::observed_pod::tests::container;

    #[test]
    fn runtime_crash_skips_backoff_unless_container_just_started() {
        let second = 1_000_000_000;
        for (reason, ran, waits) in [
            ("Error", 100, true),
            ("Completed", 1, true),
            (STATUS_UNKNOWN, 9, true),
            (STATUS_UNKNOWN, 10, false),
            (STATUS_UNKNOWN, 1000, false),
        ] {
            let mut ended = container("c", "s", 0, Phase::Exited);
            ended.started_at = 5 * second;
            ended.finished_at = (5 + ran) * second;
            ended.reason = reason.to_owned();
            let expected = waits.then(|| Timestamp::from_second(5 + ran).expect("small"));
            assert_eq!(failed_at(&ended), expected, "{reason} after {ran} s");
        }

        assert_eq!(failed_at(&container("c", "s", 0, Phase::Running)), None);
    }
}
