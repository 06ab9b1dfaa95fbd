//! Computes a PodDisruptionBudget's status from its Pods and the scale of their controllers.

use std::collections::BTreeMap;

use apimachinery::intstr::IntOrString;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{
        core::v1::Pod,
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    },
    apimachinery::pkg::{
        apis::meta::v1::{Condition, Time},
        util::intstr,
    },
};

use crate::pods;

/// How long a Pod counts as disrupted after its eviction was admitted.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_secs(120);
/// How long a `DisruptionTarget` condition stays true on a Pod that has not been deleted.
pub const STALE_CONDITION_TIMEOUT: SignedDuration = SignedDuration::from_secs(120);
const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";

/// The source of a PDB's expected Pod count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedCount {
    /// The number of selected Pods.
    SelectedPods,
    /// The desired replicas of the Pods' controllers.
    Scale,
}

/// Returns the source of the expected Pod count. Only an integer `minAvailable` can do without the controllers' scale.
pub fn expected(budget: &PodDisruptionBudget) -> ExpectedCount {
    let spec = budget.spec.as_ref();
    let is_percentage = spec
        .and_then(|spec| spec.min_available.as_ref())
        .is_some_and(|min| matches!(min, intstr::IntOrString::String(_)));
    let unavailable = spec.is_some_and(|spec| spec.max_unavailable.is_some());
    if is_percentage || unavailable { ExpectedCount::Scale } else { ExpectedCount::SelectedPods }
}

/// The result of reconciling a PDB.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// The new status.
    pub status: PodDisruptionBudgetStatus,
    /// When the next entry in `disruptedPods` times out.
    pub recheck: Option<Timestamp>,
    /// Pods whose eviction was admitted but that were not deleted in time.
    pub overdue: Vec<String>,
}

/// Computes the status of `budget` from its `selected` Pods and the `expected` Pod count.
pub fn plan(budget: &PodDisruptionBudget, selected: &[&Pod], expected: i32, now: Timestamp) -> Plan {
    let current = budget.status.clone().unwrap_or_default();
    let spec = budget.spec.clone().unwrap_or_default();
    let scaled = |value: &intstr::IntOrString| {
        i32::try_from(value_of(value).scaled(expected.into(), true).unwrap_or_default()).unwrap_or(i32::MAX)
    };
    let desired = match (&spec.max_unavailable, &spec.min_available) {
        (Some(max), _) => expected.saturating_sub(scaled(max)).max(0),
        (None, Some(min)) => scaled(min),
        (None, None) => 0,
    };

    let (mut disrupted, mut recheck, mut overdue) = (BTreeMap::new(), None, Vec::new());
    for pod in selected.iter().filter(|pod| !pods::is_deleting(pod)) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(time) = current.disrupted_pods.as_ref().and_then(|pods| pods.get(name)) else { continue };
        let until = time.0.checked_add(DELETION_TIMEOUT).unwrap_or(Timestamp::MAX);
        if until < now {
            overdue.push(name.to_owned());
        } else {
            recheck = Some(recheck.map_or(until, |other: Timestamp| other.min(until)));
            disrupted.insert(name.to_owned(), time.clone());
        }
    }

    let is_healthy = |pod: &&&Pod| {
        let evicted = disrupted.contains_key(pod.metadata.name.as_deref().unwrap_or_default());
        !pods::is_deleting(pod) && !evicted && pods::is_ready(pod)
    };
    let healthy = i32::try_from(selected.iter().filter(is_healthy).count()).unwrap_or(i32::MAX);
    let allowed = if expected > 0 { healthy.saturating_sub(desired).max(0) } else { 0 };
    let mut status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        expected_pods: Some(expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        observed_generation: budget.metadata.generation,
        conditions: current.conditions,
    };

    let (value, reason) = if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    set_condition(&mut status, value, reason, String::new(), now);
    Plan { status, recheck, overdue }
}

/// Returns the status after a failed reconcile, which allows no disruptions.
pub fn failed_status(budget: &PodDisruptionBudget, message: &str, now: Timestamp) -> PodDisruptionBudgetStatus {
    let mut status = budget.status.clone().unwrap_or_default();
    status.disruptions_allowed = Some(0);
    set_condition(&mut status, "False", "SyncFailed", message.to_owned(), now);
    status
}

fn set_condition(status: &mut PodDisruptionBudgetStatus, value: &str, reason: &str, message: String, now: Timestamp) {
    let conditions = status.conditions.get_or_insert_default();
    let existing = conditions.iter().position(|condition| condition.type_ == DISRUPTION_ALLOWED);
    let since = existing.map(|index| &conditions[index]).filter(|condition| condition.status == value);
    let condition = Condition {
        type_: DISRUPTION_ALLOWED.to_owned(),
        status: value.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: since.map_or(Time(now), |condition| condition.last_transition_time.clone()),
        observed_generation: status.observed_generation,
    };
    match existing {
        Some(index) => conditions[index] = condition,
        None => conditions.push(condition),
    }
}

fn value_of(value: &intstr::IntOrString) -> IntOrString {
    match value {
        intstr::IntOrString::Int(number) => IntOrString::Int(*number),
        intstr::IntOrString::String(text) => IntOrString::String(text.clone()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn budget(spec: &Value, status: &Value) -> PodDisruptionBudget {
        serde_json::from_value(json!({"metadata": {"name": "b", "generation": 2}, "spec": spec, "status": status}))
            .expect("a budget")
    }

    fn pod(name: &str, ready: bool) -> Pod {
        let ready = if ready { "True" } else { "False" };
        serde_json::from_value(
            json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": ready}]}}),
        )
        .expect("a pod")
    }

    fn now() -> Timestamp {
        "2026-01-01T00:10:00Z".parse().expect("a timestamp")
    }

    #[test]
    fn allowed_disruptions_are_healthy_minus_desired() {
        let none = json!({"currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0});
        let (a, b, c) = (pod("a", true), pod("b", true), pod("c", false));
        type Case<'a> = (Value, &'a [&'a Pod], i32, (i32, i32, i32));

        let cases: [Case<'_>; 6] = [
            (json!({"minAvailable": 2}), &[&a, &b, &c], 3, (2, 2, 0)),
            (json!({"minAvailable": 1}), &[&a, &b, &c], 3, (2, 1, 1)),
            (json!({"minAvailable": "50%"}), &[&a, &b, &c], 3, (2, 2, 0)),
            (json!({"maxUnavailable": "50%"}), &[&a, &b, &c], 4, (2, 2, 0)),
            (json!({"maxUnavailable": 9}), &[&a, &b], 2, (2, 0, 2)),
            (json!({"maxUnavailable": 1}), &[], 0, (0, 0, 0)),
        ];

        for (spec, pods, expected, counts) in cases {
            let status = plan(&budget(&spec, &none), pods, expected, now()).status;
            let actual = [status.current_healthy, status.desired_healthy, status.disruptions_allowed];
            assert_eq!(actual, [counts.0, counts.1, counts.2].map(Some), "{spec}");
            let reason = if counts.2 > 0 { "SufficientPods" } else { "InsufficientPods" };
            assert_eq!(status.conditions.expect("one")[0].reason, reason);
            assert_eq!(status.observed_generation, Some(2));
        }
    }

    #[test]
    fn admitted_eviction_counts_as_disrupted_until_timeout() {
        let evicted = |time: &str| json!({"currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0, "disruptedPods": {"a": time}});
        let (a, b) = (pod("a", true), pod("b", true));
        let fresh = plan(&budget(&json!({"minAvailable": 1}), &evicted("2026-01-01T00:09:00Z")), &[&a, &b], 2, now());
        assert_eq!(
            (fresh.status.current_healthy, fresh.recheck.map(|time| time.to_string())),
            (Some(1), Some("2026-01-01T00:11:00Z".to_owned()))
        );

        let old = plan(&budget(&json!({"minAvailable": 1}), &evicted("2026-01-01T00:07:00Z")), &[&a, &b], 2, now());
        assert_eq!(
            (old.status.current_healthy, old.overdue, old.status.disrupted_pods),
            (Some(2), vec!["a".to_owned()], None)
        );
    }
}
