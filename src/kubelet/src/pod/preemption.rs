//! Which pods have to go so that a critical one fits. Pure.
//!
//! As few as possible, and those that are promised least: a pod that is promised all it may use goes only where no others do.

use std::{borrow::Cow, collections::HashMap};

use super::{admission::Rejected, predicates::Misfit};
use crate::allocations::{Quality, Share};

/// The reason of a pod that had to go.
pub const PREEMPTING: &str = "Preempting";
/// What is said of it.
pub const MESSAGE: &str = "Preempted in order to admit critical pod";
/// What its condition says.
pub const DISRUPTION: &str = "Pod was preempted by Kubelet to accommodate a critical pod.";

/// What is still missing, by resource.
type Missing = Vec<(String, i64)>;

/// The pods, by uid, that have to go for one that lacks `misfits`.
///
/// # Errors
/// When it would not fit if all went that may.
pub fn pods_to_preempt(
    critical: &Share,
    misfits: &[Misfit],
    pods: &HashMap<String, Share>,
) -> Result<Vec<String>, Rejected> {
    let lacking = misfits.iter().filter_map(|misfit| match misfit {
        Misfit::Lacking(lacking) => Some((
            lacking.name.clone(),
            lacking.requested.saturating_sub(lacking.capacity.saturating_sub(lacking.used)),
        )),
        Misfit::Predicate(..) => None,
    });
    let missing: Missing = lacking.collect();
    let of = |quality: Quality| {
        let mut all: Vec<_> =
            pods.iter().filter(|(_, pod)| pod.quality == quality && may_preempt(critical, pod)).collect();
        all.sort_by_key(|(uid, _)| *uid);
        all
    };
    let (best_effort, burstable, guaranteed) =
        (of(Quality::BestEffort), of(Quality::Burstable), of(Quality::Guaranteed));
    // Of each kind only what those cannot give that go more easily, and are then perhaps not needed.
    let from_guaranteed = choose(guaranteed, without(&without(&missing, &best_effort), &burstable))?;
    let from_burstable = choose(burstable, without(&without(&missing, &best_effort), &from_guaranteed))?;
    let from_best_effort = choose(best_effort, without(&without(&missing, &from_burstable), &from_guaranteed))?;
    let all = from_best_effort.into_iter().chain(from_burstable).chain(from_guaranteed);
    Ok(all.map(|(uid, _)| uid.clone()).collect())
}

fn may_preempt(critical: &Share, other: &Share) -> bool {
    !other.is_critical || critical.priority.zip(other.priority).is_some_and(|(critical, other)| critical > other)
}

fn has(pod: &Share, name: &str) -> i64 {
    if name == "pods" { 1 } else { pod.requests.get(name) }
}

/// What is still missing when these have gone.
fn without(missing: &Missing, gone: &[(&String, &Share)]) -> Missing {
    let rest = missing.iter().map(|(name, amount)| {
        let given = gone.iter().map(|(_, pod)| has(pod, name)).fold(0, i64::saturating_add);
        (name.clone(), amount.saturating_sub(given))
    });
    rest.filter(|(_, amount)| *amount > 0).collect()
}

/// One after the other goes who gives most of what is missing, and of several that do who has least.
fn choose<'a>(
    mut pods: Vec<(&'a String, &'a Share)>,
    mut missing: Missing,
) -> Result<Vec<(&'a String, &'a Share)>, Rejected> {
    let mut chosen = Vec::new();
    while !missing.is_empty() {
        let rank = |pod: &Share| (has(pod, "memory"), has(pod, "cpu"));
        let best = pods.iter().enumerate().min_by(|(_, (_, one)), (_, (_, other))| {
            distance(&missing, one).total_cmp(&distance(&missing, other)).then_with(|| rank(one).cmp(&rank(other)))
        });
        let Some((index, _)) = best else { return Err(nobody(&missing)) };
        let pod = pods.swap_remove(index);
        missing = without(&missing, &[pod]);
        chosen.push(pod);
    }
    Ok(chosen)
}

/// How much is missing of each resource when the pod has gone, as a part of what was.
#[expect(clippy::cast_precision_loss, reason = "a share needs no exact digits")]
fn distance(missing: &Missing, pod: &Share) -> f64 {
    let rest =
        missing.iter().map(|(name, amount)| (amount.saturating_sub(has(pod, name)).max(0)) as f64 / *amount as f64);
    rest.map(|part| part * part).sum()
}

fn nobody(missing: &Missing) -> Rejected {
    let list: String = missing.iter().map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
    let message = format!(
        "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of pods to \
         preempt: no set of running pods found to reclaim resources: [{list}]"
    );
    Rejected { reason: Cow::Borrowed("UnexpectedAdmissionError"), message }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn share(cpu: &str, quality: Quality, priority: i32) -> Share {
        let resources = json!({"requests": {"cpu": cpu}});
        let spec = json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
        Share { quality, ..Share::of(&pod) }
    }

    fn chosen(missing: i64, pods: &[(&str, Share)]) -> Result<Vec<String>, Rejected> {
        let name = "cpu".to_owned();
        let lacking =
            component_helpers::resource_fit::InsufficientResource { name, requested: missing, used: 0, capacity: 0 };
        let pods = pods.iter().map(|(uid, share)| ((*uid).to_owned(), share.clone())).collect();
        pods_to_preempt(&share("1", Quality::Burstable, 2_000_000_000), &[Misfit::Lacking(lacking)], &pods)
    }

    #[test]
    fn those_go_who_are_promised_least_and_no_more_than_are_needed() {
        use Quality::{BestEffort, Burstable, Guaranteed};
        let pods = [
            ("none", share("0", BestEffort, 0)),
            ("half", share("500m", Burstable, 0)),
            ("one", share("1", Burstable, 0)),
            ("two", share("2", Guaranteed, 0)),
            ("critical", share("9", Burstable, 2_000_000_000)),
        ];
        assert_eq!(chosen(400, &pods), Ok(vec!["half".to_owned()]));
        assert_eq!(chosen(900, &pods), Ok(vec!["one".to_owned()]));
        assert_eq!(chosen(1_500, &pods), Ok(vec!["one".to_owned(), "half".to_owned()]));
        assert_eq!(chosen(2_000, &pods), Ok(vec!["two".to_owned()]), "who is not needed stays");
        let rejected = chosen(4_000, &pods).expect_err("the critical one stays");
        assert!(rejected.message.ends_with("reclaim resources: [(res: cpu, q: 500), ]"), "{}", rejected.message);
    }
}
