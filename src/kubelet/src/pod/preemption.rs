//! Critical Pod preemption: selects the Pods to evict so that a critical Pod fits.
//!
//! It evicts as few Pods as possible from the lowest QoS classes. A Guaranteed Pod is chosen only if the others do not
//! suffice.

use std::{borrow::Cow, collections::HashMap};

use super::{admission::AdmissionRejection, predicates::PredicateFailure};
use crate::allocations::{PodAllocation, QosClass};

/// The `status.reason` of a preempted Pod.
pub const PREEMPTING: &str = "Preempting";
/// The `status.message` of a preempted Pod.
pub const MESSAGE: &str = "Preempted in order to admit critical pod";
/// The message of its `DisruptionTarget` condition.
pub const DISRUPTION: &str = "Pod was preempted by Kubelet to accommodate a critical pod.";

/// The quantities that remain to be freed, by resource name.
type Shortfall = Vec<(String, i64)>;

/// Returns the UIDs of the Pods to preempt in order to resolve the resource shortages in `failures`.
///
/// # Errors
/// Fails if preempting every eligible Pod would not be enough.
pub fn pods_to_preempt(
    critical: &PodAllocation,
    failures: &[PredicateFailure],
    pods: &HashMap<String, PodAllocation>,
) -> Result<Vec<String>, AdmissionRejection> {
    let insufficient = failures.iter().filter_map(|failure| match failure {
        PredicateFailure::Insufficient(insufficient) => Some((
            insufficient.name.clone(),
            insufficient.requested.saturating_sub(insufficient.capacity.saturating_sub(insufficient.used)),
        )),
        PredicateFailure::Predicate(..) => None,
    });
    let shortfall: Shortfall = insufficient.collect();

    let of = |qos: QosClass| {
        let mut all: Vec<_> = pods.iter().filter(|(_, pod)| pod.qos == qos && may_preempt(critical, pod)).collect();
        all.sort_by_key(|(uid, _)| *uid);
        all
    };
    let (best_effort, burstable, guaranteed) =
        (of(QosClass::BestEffort), of(QosClass::Burstable), of(QosClass::Guaranteed));

    // Take from each class only what the lower classes cannot cover. That may in turn spare Pods of the lower classes.
    let from_guaranteed = choose(guaranteed, without(&without(&shortfall, &best_effort), &burstable))?;
    let from_burstable = choose(burstable, without(&without(&shortfall, &best_effort), &from_guaranteed))?;
    let from_best_effort = choose(best_effort, without(&without(&shortfall, &from_burstable), &from_guaranteed))?;
    let all = from_best_effort.into_iter().chain(from_burstable).chain(from_guaranteed);
    Ok(all.map(|(uid, _)| uid.clone()).collect())
}

fn may_preempt(critical: &PodAllocation, other: &PodAllocation) -> bool {
    !other.is_critical || critical.priority.zip(other.priority).is_some_and(|(critical, other)| critical > other)
}

fn request_of(pod: &PodAllocation, name: &str) -> i64 {
    if name == "pods" { 1 } else { pod.requests.get(name) }
}

/// Returns the shortfall that remains after evicting `evicted`.
fn without(shortfall: &Shortfall, evicted: &[(&String, &PodAllocation)]) -> Shortfall {
    let rest = shortfall.iter().map(|(name, amount)| {
        let freed = evicted.iter().map(|(_, pod)| request_of(pod, name)).fold(0, i64::saturating_add);
        (name.clone(), amount.saturating_sub(freed))
    });
    rest.filter(|(_, amount)| *amount > 0).collect()
}

/// Greedily picks the Pod that covers most of the shortfall, breaking ties by smallest requests.
fn choose<'a>(
    mut pods: Vec<(&'a String, &'a PodAllocation)>,
    mut shortfall: Shortfall,
) -> Result<Vec<(&'a String, &'a PodAllocation)>, AdmissionRejection> {
    let mut chosen = Vec::new();
    while !shortfall.is_empty() {
        let rank = |pod: &PodAllocation| (request_of(pod, "memory"), request_of(pod, "cpu"));
        let best = pods.iter().enumerate().min_by(|(_, (_, one)), (_, (_, other))| {
            distance(&shortfall, one).total_cmp(&distance(&shortfall, other)).then_with(|| rank(one).cmp(&rank(other)))
        });
        let Some((index, _)) = best else { return Err(no_candidates(&shortfall)) };
        let pod = pods.swap_remove(index);
        shortfall = without(&shortfall, &[pod]);
        chosen.push(pod);
    }
    Ok(chosen)
}

/// Returns the sum of squares of the fraction of each shortfall that would remain after evicting `pod`.
#[expect(clippy::cast_precision_loss, reason = "the ranking is approximate")]
fn distance(shortfall: &Shortfall, pod: &PodAllocation) -> f64 {
    let rest = shortfall
        .iter()
        .map(|(name, amount)| (amount.saturating_sub(request_of(pod, name)).max(0)) as f64 / *amount as f64);
    rest.map(|part| part * part).sum()
}

fn no_candidates(shortfall: &Shortfall) -> AdmissionRejection {
    let list: String = shortfall.iter().map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
    let message = format!(
        "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of pods to \
         preempt: no set of running pods found to reclaim resources: [{list}]"
    );
    AdmissionRejection { reason: Cow::Borrowed("UnexpectedAdmissionError"), message }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn allocation(cpu: &str, qos: QosClass, priority: i32) -> PodAllocation {
        let resources = json!({"requests": {"cpu": cpu}});
        let spec = json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
        PodAllocation { qos, ..PodAllocation::of(&pod) }
    }

    fn chosen(shortfall: i64, pods: &[(&str, PodAllocation)]) -> Result<Vec<String>, AdmissionRejection> {
        let name = "cpu".to_owned();
        let insufficient =
            component_helpers::resource_fit::InsufficientResource { name, requested: shortfall, used: 0, capacity: 0 };
        let pods = pods.iter().map(|(uid, allocation)| ((*uid).to_owned(), allocation.clone())).collect();
        pods_to_preempt(
            &allocation("1", QosClass::Burstable, 2_000_000_000),
            &[PredicateFailure::Insufficient(insufficient)],
            &pods,
        )
    }

    #[test]
    fn fewest_pods_of_lowest_qos_are_preempted() {
        use QosClass::{BestEffort, Burstable, Guaranteed};
        let pods = [
            ("none", allocation("0", BestEffort, 0)),
            ("half", allocation("500m", Burstable, 0)),
            ("one", allocation("1", Burstable, 0)),
            ("two", allocation("2", Guaranteed, 0)),
            ("critical", allocation("9", Burstable, 2_000_000_000)),
        ];
        assert_eq!(chosen(400, &pods), Ok(vec!["half".to_owned()]));
        assert_eq!(chosen(900, &pods), Ok(vec!["one".to_owned()]));
        assert_eq!(chosen(1_500, &pods), Ok(vec!["one".to_owned(), "half".to_owned()]));
        assert_eq!(chosen(2_000, &pods), Ok(vec!["two".to_owned()]), "Pods that need not be evicted are spared");

        let rejected = chosen(4_000, &pods).expect_err("the critical Pod cannot be preempted");
        assert!(rejected.message.ends_with("reclaim resources: [(res: cpu, q: 500), ]"), "{}", rejected.message);
    }
}
