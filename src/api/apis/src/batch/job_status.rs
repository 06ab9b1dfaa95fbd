//! Validation of Job status updates.
//!
//! Most checks apply only to fields that change, so that an invalid status that an older server accepted does not block
//! further updates.

use std::collections::HashSet;

use apimachinery::field::{ErrorKind, ErrorList, FieldError, Path};
use serde_json::Value;

use super::indexes;
use crate::{
    apps::workload::check_counts,
    json::{field, flag, has, int, list, non_null, text},
};

/// Validates the transition from the status of `old` to that of `new`.
pub(super) fn check(errors: &mut ErrorList, new: &Value, old: &Value) {
    let path = Path::new("status");
    let update = StatusUpdate { spec: field(new, "spec"), new: field(new, "status"), old: field(old, "status") };
    check_counts(errors, &path, update.new, &["active", "succeeded", "failed", "ready", "terminating"]);
    check_uncounted(errors, &path.child("uncountedTerminatedPods"), field(update.new, "uncountedTerminatedPods"));
    update.check_terminal_conditions(errors, &path);
    update.check_finished(errors, &path);
    update.check_indexes(errors, &path);
    update.check_pods(errors, &path);
    update.check_success(errors, &path);
    update.check_irreversible(errors, &path);
}

fn check_uncounted(errors: &mut ErrorList, path: &Path, pods: &Value) {
    let mut seen = HashSet::new();
    for name in ["succeeded", "failed"] {
        for (index, uid) in list(pods, name).iter().enumerate() {
            let path = path.child(name).index(index);
            let uid = uid.as_str().unwrap_or_default();
            if uid.is_empty() {
                errors.push(FieldError::invalid(&path, uid, "must not be empty"));
            } else if !seen.insert(uid) {
                errors.push(FieldError::duplicate(&path, uid));
            }
        }
    }
}

/// Returns the status of the condition of type `kind`, or `""` if there is none.
pub(super) fn condition_status<'a>(status: &'a Value, kind: &str) -> &'a str {
    let condition = list(status, "conditions").iter().find(|condition| text(condition, "type") == kind);
    condition.map_or("", |condition| text(condition, "status"))
}

fn reject_conditions(errors: &mut ErrorList, path: &Path, detail: impl Into<String>) {
    errors.push(FieldError::new(ErrorKind::Invalid, &path.child("conditions"), None, detail));
}

/// A Job's old and new status, with its spec.
struct StatusUpdate<'a> {
    spec: &'a Value,
    new: &'a Value,
    old: &'a Value,
}

impl StatusUpdate<'_> {
    fn is_true(&self, kind: &str) -> bool {
        condition_status(self.new, kind) == "True"
    }

    fn was_true(&self, kind: &str) -> bool {
        condition_status(self.old, kind) == "True"
    }

    fn condition_changed(&self, kind: &str) -> bool {
        self.is_true(kind) != self.was_true(kind)
    }

    fn field_changed(&self, name: &str) -> bool {
        non_null(self.new, name) != non_null(self.old, name)
    }

    fn count(&self, name: &str) -> i64 {
        int(self.new, name).unwrap_or_default()
    }

    fn is_finished(&self) -> bool {
        self.is_true("Complete") || self.is_true("Failed")
    }

    fn finished_changed(&self) -> bool {
        self.is_finished() != (self.was_true("Complete") || self.was_true("Failed"))
    }

    /// Validates the terminal conditions and `completionTime`.
    fn check_terminal_conditions(&self, errors: &mut ErrorList, path: &Path) {
        let complete = self.is_true("Complete");
        let failed = self.is_true("Failed");
        let complete_changed = self.condition_changed("Complete");
        if complete && failed && (complete_changed || self.condition_changed("Failed")) {
            reject_conditions(errors, path, "cannot set Complete=True and Failed=true conditions");
        }
        if complete && self.is_true("FailureTarget") && (complete_changed || self.condition_changed("FailureTarget")) {
            reject_conditions(errors, path, "cannot set Complete=True and FailureTarget=true conditions");
        }

        let end = text(self.new, "completionTime");
        let start = text(self.new, "startTime");
        let field_path = path.child("completionTime");
        let completion_time_changed = self.field_changed("completionTime");
        if complete_changed || completion_time_changed {
            if !end.is_empty() && !complete {
                let detail = "cannot set completionTime when there is no Complete=True condition";
                errors.push(FieldError::invalid(&field_path, end, detail));
            }
            if end.is_empty() && complete {
                errors.push(FieldError::required(&field_path, "completionTime is required for Complete jobs"));
            }
        }

        // Timestamps are normalized RFC 3339, so string order is time order.
        if (completion_time_changed || self.field_changed("startTime")) && !end.is_empty() && end < start {
            errors.push(FieldError::invalid(&field_path, end, "must be equal to or after `startTime`"));
        }

        if failed
            && !self.is_true("FailureTarget")
            && (self.condition_changed("Failed") || self.field_changed("failedIndexes"))
        {
            reject_conditions(
                errors,
                path,
                "cannot set Failed=True condition without the FailureTarget=true condition",
            );
        }

        if complete
            && !self.is_true("SuccessCriteriaMet")
            && (complete_changed || self.condition_changed("SuccessCriteriaMet"))
        {
            reject_conditions(
                errors,
                path,
                "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
            );
        }
    }

    /// A finished Job must have a start time and no active or uncounted Pods.
    fn check_finished(&self, errors: &mut ErrorList, path: &Path) {
        if !self.is_finished() {
            return;
        }
        let active = self.count("active");
        if active > 0 && (self.finished_changed() || self.field_changed("active")) {
            errors.push(FieldError::invalid(&path.child("active"), active, "active>0 is invalid for finished job"));
        }

        let never_starts = flag(self.spec, "suspend") && int(self.spec, "completions") == Some(0);
        if !has(self.new, "startTime") && !never_starts && (self.finished_changed() || self.field_changed("startTime"))
        {
            errors.push(FieldError::required(&path.child("startTime"), "startTime is required for finished job"));
        }

        let name = "uncountedTerminatedPods";
        let uncounted = field(self.new, "uncountedTerminatedPods");
        let has_uncounted = ["succeeded", "failed"].iter().any(|name| !list(uncounted, name).is_empty());
        if has_uncounted && (self.finished_changed() || self.field_changed(name)) {
            errors.push(FieldError::invalid(&path.child(name), uncounted.clone(), "must be empty for finished job"));
        }
    }

    fn check_indexes(&self, errors: &mut ErrorList, path: &Path) {
        let completed = text(self.new, "completedIndexes");
        let failed = non_null(self.new, "failedIndexes");
        let completed_path = path.child("completedIndexes");
        let failed_path = path.child("failedIndexes");
        let failed = failed.and_then(Value::as_str);
        let completions = int(self.spec, "completions");
        let by_index = has(self.spec, "backoffLimitPerIndex");
        let completed_changed = completed != text(self.old, "completedIndexes");
        let failed_changed = self.field_changed("failedIndexes");
        let parse_error =
            |indexes: &str| completions.and_then(|completions| indexes::count(indexes, completions).err());
        if completed_changed && let Some(detail) = parse_error(completed) {
            errors.push(FieldError::invalid(
                &completed_path,
                completed,
                format!("error parsing completedIndexes: {detail}"),
            ));
        }

        if let Some(failed) = failed.filter(|_| failed_changed && by_index)
            && let Some(detail) = parse_error(failed)
        {
            errors.push(FieldError::invalid(&failed_path, failed, format!("error parsing failedIndexes: {detail}")));
        }

        if completed_changed && !completed.is_empty() && text(self.spec, "completionMode") != "Indexed" {
            let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
            errors.push(FieldError::invalid(&completed_path, completed, detail));
        }

        let Some(failed) = failed else { return };
        if failed_changed && !by_index {
            let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
            errors.push(FieldError::invalid(&failed_path, failed, detail));
        }

        if (completed_changed || failed_changed)
            && let Some(index) =
                completions.and_then(|completions| indexes::first_overlap(completed, failed, completions))
        {
            let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
            errors.push(FieldError::invalid(&failed_path, failed, detail));
        }
    }

    fn check_pods(&self, errors: &mut ErrorList, path: &Path) {
        let terminating = self.count("terminating");
        let ready = self.count("ready");
        if terminating > 0 && self.is_finished() && (self.finished_changed() || self.field_changed("terminating")) {
            let detail = "terminating>0 is invalid for finished job";
            errors.push(FieldError::invalid(&path.child("terminating"), terminating, detail));
        }
        if ready > self.count("active") && (self.field_changed("ready") || self.field_changed("active")) {
            errors.push(FieldError::invalid(&path.child("ready"), ready, "cannot set more ready pods than active"));
        }
    }

    fn check_success(&self, errors: &mut ErrorList, path: &Path) {
        let is_met = self.is_true("SuccessCriteriaMet");
        if is_met && self.is_true("Failed") {
            reject_conditions(errors, path, "cannot set SuccessCriteriaMet=True and Failed=true conditions");
        }
        if is_met && self.is_true("FailureTarget") {
            reject_conditions(errors, path, "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions");
        }
        if !is_met && self.is_true("Complete") && has(self.spec, "successPolicy") {
            let detail = "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True";
            reject_conditions(errors, path, detail);
        }
    }

    /// Rejects reverting terminal conditions, counters and timestamps.
    fn check_irreversible(&self, errors: &mut ErrorList, path: &Path) {
        for kind in ["Failed", "Complete", "FailureTarget"] {
            if self.was_true(kind) && !self.is_true(kind) {
                reject_conditions(errors, path, format!("cannot disable the terminal {kind}=True condition"));
            }
        }

        // Scaling down an elastic Indexed Job drops the indexes beyond `completions`, which can lower `succeeded`.
        let is_elastic = text(self.spec, "completionMode") == "Indexed"
            && int(self.spec, "completions") == int(self.spec, "parallelism");
        for name in ["failed", "succeeded"] {
            let count = self.count(name);
            if count < int(self.old, name).unwrap_or_default() && !(is_elastic && name == "succeeded") {
                let detail = format!("cannot decrease the {name} counter");
                errors.push(FieldError::invalid(&path.child(name), count, detail));
            }
        }

        let is_overwritten = |name: &str| has(self.old, name) && self.field_changed(name);
        if has(self.new, "completionTime") && is_overwritten("completionTime") {
            let end = text(self.new, "completionTime");
            errors.push(FieldError::invalid(&path.child("completionTime"), end, "field is immutable"));
        }

        let resumes = self.was_true("Suspended") && condition_status(self.new, "Suspended") == "False";
        if is_overwritten("startTime") && !resumes && !flag(self.spec, "suspend") {
            let detail = "field is immutable for unsuspended job once set";
            errors.push(FieldError::invalid(&path.child("startTime"), field(self.new, "startTime").clone(), detail));
        }

        let is_met = self.is_true("SuccessCriteriaMet");
        let was_met = self.was_true("SuccessCriteriaMet");
        if was_met && !is_met {
            reject_conditions(errors, path, "cannot disable the SuccessCriteriaMet=True condition");
        }

        if self.was_true("Complete") && !was_met && is_met {
            let detail = "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions";
            reject_conditions(errors, path, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the errors for a status transition.
    fn errors_for(spec: &Value, old: &Value, new: &Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&mut errors, &json!({"spec": spec, "status": new}), &json!({"spec": spec, "status": old}));
        errors.iter().map(ToString::to_string).collect()
    }

    fn conditions(kinds: &[&str]) -> Value {
        kinds.iter().map(|kind| json!({"type": kind, "status": "True"})).collect()
    }

    const START: &str = "2026-01-01T00:00:00Z";
    const END: &str = "2026-01-02T00:00:00Z";

    #[test]
    fn counters_and_terminal_conditions_cannot_be_reverted() {
        let old = json!({"succeeded": 2, "failed": 1, "startTime": START});
        let decreased = json!({"succeeded": 1, "startTime": END});
        let errors = [
            "status.failed: Invalid value: 0: cannot decrease the failed counter",
            "status.succeeded: Invalid value: 1: cannot decrease the succeeded counter",
            "status.startTime: Invalid value: \"2026-01-02T00:00:00Z\": field is immutable for unsuspended job once set",
        ];
        assert_eq!(errors_for(&json!({}), &old, &decreased), errors);

        let elastic = json!({"completionMode": "Indexed", "completions": 1, "parallelism": 1});
        assert_eq!(errors_for(&elastic, &old, &decreased), [errors[0], errors[2]]);
        let suspended = json!({"startTime": START, "conditions": conditions(&["Suspended"])});
        let resumed = json!({"startTime": END, "conditions": [{"type": "Suspended", "status": "False"}]});
        assert!(errors_for(&json!({}), &suspended, &resumed).is_empty());

        let done = json!({"startTime": START, "completionTime": END, "conditions": conditions(&["SuccessCriteriaMet", "Complete"])});
        let errors = errors_for(&json!({}), &done, &json!({"startTime": START}));
        assert_eq!(errors.len(), 2, "{errors:?}");
        assert!(errors[0].ends_with("cannot disable the terminal Complete=True condition"));
    }

    #[test]
    fn unchanged_invalid_fields_are_accepted() {
        let invalid = json!({"active": 1, "ready": 2, "completedIndexes": "x", "conditions": conditions(&["Failed"])});
        let mut updated = invalid.clone();
        updated["failed"] = 3.into();
        assert!(errors_for(&json!({"completions": 3}), &invalid, &updated).is_empty());
        assert_eq!(errors_for(&json!({"completions": 3}), &json!({}), &invalid).len(), 6);
    }

    #[test]
    fn failed_and_completed_indexes_must_not_overlap() {
        let spec = json!({"completionMode": "Indexed", "completions": 9, "backoffLimitPerIndex": 1});
        let errors = errors_for(&spec, &json!({}), &json!({"completedIndexes": "0-2,4", "failedIndexes": "3-5"}));
        assert_eq!(
            errors,
            ["status.failedIndexes: Invalid value: \"3-5\": failedIndexes and completedIndexes overlap at index: 4"]
        );
    }
}
