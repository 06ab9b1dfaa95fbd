//! Graceful deletion and finalizer logic as pure functions, in the same order as kube-apiserver's generic registry.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::meta;
use crate::endpoints::options::{DeleteOptions, Propagation};

/// Finalizer that makes the garbage collector orphan the dependents.
const ORPHAN: &str = "orphan";
/// Finalizer that makes the garbage collector delete the dependents first.
const FOREGROUND: &str = "foregroundDeletion";

/// The store operation that a delete request results in.
#[derive(Debug, Clone, PartialEq)]
pub enum DeleteAction {
    /// Store this object, which has a `deletionTimestamp`.
    Mark(Value),
    /// Remove the object now, and return this marked state to the client.
    MarkAndRemove(Value),
    /// Remove the object now.
    Remove,
    /// The object is already terminating; write nothing.
    Pending,
}

/// The deletion behaviour of a resource.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeleteStrategy {
    /// Whether deletion has a grace period (Pods).
    pub graceful: bool,
    /// Whether dependents are orphaned if the request has no propagation policy.
    pub orphan_by_default: bool,
    /// Whether the kind takes part in garbage collection.
    pub garbage_collected: bool,
}

/// Decides how to delete `object`.
pub fn decide(object: &Value, options: &DeleteOptions, strategy: DeleteStrategy, now: Timestamp) -> DeleteAction {
    let mut marked = object.clone();
    let grace = match apply_grace_period(&mut marked, options, strategy, now) {
        GraceState::Pending => return DeleteAction::Pending,
        GraceState::Graceful(seconds) => Some(seconds),
        GraceState::Immediate => None,
    };
    let finalizers =
        if strategy.garbage_collected { finalizers(object, options, strategy.orphan_by_default) } else { None };
    if let Some(finalizers) = finalizers {
        meta::set_finalizers(&mut marked, finalizers);
    }

    let has_finalizers = !meta::list(&marked, "finalizers").is_empty();
    match grace {
        None if has_finalizers => {
            mark(&mut marked, now);
            if marked == *object { DeleteAction::Pending } else { DeleteAction::Mark(marked) }
        }
        None => DeleteAction::Remove,
        Some(seconds) if has_finalizers || seconds > 0 => DeleteAction::Mark(marked),
        Some(_) => DeleteAction::MarkAndRemove(marked),
    }
}

enum GraceState {
    Pending,
    Graceful(i64),
    Immediate,
}

fn apply_grace_period(
    object: &mut Value,
    options: &DeleteOptions,
    strategy: DeleteStrategy,
    now: Timestamp,
) -> GraceState {
    if !strategy.graceful {
        return GraceState::Immediate;
    }

    let requested = options.grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds });
    let deleted = meta::str_field(object, "deletionTimestamp").to_owned();
    if !deleted.is_empty() {
        let current = meta::number(object, "deletionGracePeriodSeconds").unwrap_or(0);
        if current == 0 {
            return GraceState::Immediate;
        }
        // A running grace period can only be shortened.
        let Some(requested) = requested.filter(|requested| *requested < current) else { return GraceState::Pending };
        let at = deleted.parse::<Timestamp>().unwrap_or(now);
        let shorter = SignedDuration::from_secs(requested - current);
        meta::set(object, "deletionTimestamp", meta::time(at.checked_add(shorter).unwrap_or(now)));
        meta::set(object, "deletionGracePeriodSeconds", requested);
        return GraceState::Graceful(requested);
    }

    let pod_default = object.pointer("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64);
    let mut seconds = requested.or(pod_default).unwrap_or(0);
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    if text("/spec/nodeName").is_empty() || matches!(text("/status/phase"), "Failed" | "Succeeded") {
        // No container is running, so there is nothing to terminate gracefully.
        seconds = 0;
    }

    let seconds = if seconds < 0 { 1 } else { seconds };
    let at = now.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(now);
    meta::set(object, "deletionTimestamp", meta::time(at));
    meta::set(object, "deletionGracePeriodSeconds", seconds);
    bump_generation(object);
    GraceState::Graceful(seconds)
}

fn mark(object: &mut Value, now: Timestamp) {
    if meta::str_field(object, "deletionTimestamp").is_empty() {
        meta::set(object, "deletionTimestamp", meta::time(now));
        bump_generation(object);
    }
    meta::set(object, "deletionGracePeriodSeconds", 0);
}

fn bump_generation(object: &mut Value) {
    if let Some(generation) = meta::number(object, "generation").filter(|generation| *generation > 0) {
        meta::set(object, "generation", generation + 1);
    }
}

/// Returns the finalizers required by the propagation policy, or `None` if they are unchanged.
fn finalizers(object: &Value, options: &DeleteOptions, orphan_by_default: bool) -> Option<Vec<String>> {
    let existing = meta::list(object, "finalizers");
    let has = |finalizer: &str| existing.contains(&finalizer);
    let orphan = match (options.orphan_dependents, options.propagation) {
        (Some(orphan), _) => orphan,
        (None, Some(policy)) => policy == Propagation::Orphan,
        (None, None) if has(ORPHAN) => true,
        (None, None) if has(FOREGROUND) => false,
        (None, None) => orphan_by_default,
    };

    let foreground = match (options.orphan_dependents, options.propagation) {
        (Some(_), _) => false,
        (None, Some(policy)) => policy == Propagation::Foreground,
        (None, None) => has(FOREGROUND) && !has(ORPHAN),
    };

    let mut desired: Vec<String> = existing
        .iter()
        .filter(|finalizer| !matches!(**finalizer, ORPHAN | FOREGROUND))
        .map(|finalizer| (*finalizer).to_owned())
        .collect();
    if orphan {
        desired.push(ORPHAN.into());
    }
    if foreground {
        desired.push(FOREGROUND.into());
    }

    let same = desired.len() == existing.len() && desired.iter().all(|finalizer| has(finalizer));
    (!same).then_some(desired)
}

/// Returns whether an update completes a pending deletion: no finalizers and no grace period remain.
pub fn is_completed_by_update(new: &Value, old: &Value) -> bool {
    meta::list(new, "finalizers").is_empty()
        && !meta::str_field(old, "deletionTimestamp").is_empty()
        && meta::number(old, "deletionGracePeriodSeconds").unwrap_or(0) == 0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PODS: DeleteStrategy = DeleteStrategy { graceful: true, orphan_by_default: false, garbage_collected: true };
    const OTHERS: DeleteStrategy =
        DeleteStrategy { graceful: false, orphan_by_default: false, garbage_collected: true };

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().unwrap()
    }

    fn marked(action: DeleteAction) -> Value {
        match action {
            DeleteAction::Mark(object) | DeleteAction::MarkAndRemove(object) => object,
            other => panic!("{other:?} does not mark the object"),
        }
    }

    #[test]
    fn only_scheduled_pods_get_grace_period() {
        let mut pod = json!({"metadata": {"name": "p", "generation": 1}, "spec": {"terminationGracePeriodSeconds": 30, "nodeName": "n"}});
        let action = decide(&pod, &DeleteOptions::default(), PODS, now());
        assert!(matches!(action, DeleteAction::Mark(_)));
        let object = marked(action);
        assert_eq!(object["metadata"]["deletionTimestamp"], "2026-01-01T00:00:30Z");
        assert_eq!(object["metadata"]["generation"], 2);
        pod["spec"]["nodeName"] = "".into();
        let action = decide(&pod, &DeleteOptions::default(), PODS, now());
        assert!(matches!(action, DeleteAction::MarkAndRemove(_)));
        assert_eq!(marked(action)["metadata"]["deletionGracePeriodSeconds"], 0);
    }

    #[test]
    fn grace_period_can_only_be_shortened() {
        let pod = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:30Z", "deletionGracePeriodSeconds": 30}, "spec": {"nodeName": "n"}});
        let longer = DeleteOptions { grace_period_seconds: Some(60), ..DeleteOptions::default() };
        assert_eq!(decide(&pod, &longer, PODS, now()), DeleteAction::Pending);
        let now_options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        let action = decide(&pod, &now_options, PODS, now());
        assert!(matches!(action, DeleteAction::MarkAndRemove(_)));
        assert_eq!(marked(action)["metadata"]["deletionTimestamp"], "2026-01-01T00:00:00Z");
    }

    #[test]
    fn propagation_policies_add_finalizers() {
        let object = json!({"metadata": {"name": "x"}});
        assert_eq!(decide(&object, &DeleteOptions::default(), OTHERS, now()), DeleteAction::Remove);

        let foreground = DeleteOptions { propagation: Some(Propagation::Foreground), ..DeleteOptions::default() };
        let terminating = marked(decide(&object, &foreground, OTHERS, now()));
        assert_eq!(terminating["metadata"]["finalizers"], json!(["foregroundDeletion"]));
        assert_eq!(
            decide(&terminating, &DeleteOptions::default(), OTHERS, now()),
            DeleteAction::Pending,
            "a repeated delete is a no-op"
        );

        let orphan_by_default = DeleteStrategy { orphan_by_default: true, ..OTHERS };
        let terminating = marked(decide(&object, &DeleteOptions::default(), orphan_by_default, now()));
        assert_eq!(terminating["metadata"]["finalizers"], json!(["orphan"]));
        let background = DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
        assert_eq!(decide(&object, &background, orphan_by_default, now()), DeleteAction::Remove);
    }

    #[test]
    fn removing_last_finalizer_completes_deletion() {
        let old = json!({"metadata": {"deletionTimestamp": "x", "deletionGracePeriodSeconds": 0, "finalizers": ["a"]}});
        let new = json!({"metadata": {"deletionTimestamp": "x"}});
        assert!(is_completed_by_update(&new, &old));
        assert!(!is_completed_by_update(&old, &old));
        let graceful = json!({"metadata": {"deletionTimestamp": "x", "deletionGracePeriodSeconds": 30}});
        assert!(!is_completed_by_update(&graceful, &graceful));
    }
}
