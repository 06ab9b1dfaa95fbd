//! Computes the five conditions of a terminating namespace. Reasons and messages match kube-controller-manager.

use std::collections::BTreeMap;

use apimachinery::meta;
use jiff::Timestamp;
use serde_json::{Value, json};

/// The result of one attempt to delete a namespace's content.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DeletionResult {
    /// The discovery error, if some resources may be unknown.
    pub discovery: Option<String>,
    /// One error message for each resource whose objects could not be deleted.
    pub failures: Vec<String>,
    /// Number of remaining objects by resource, such as `pods.` or `deployments.apps`.
    pub remaining: BTreeMap<String, usize>,
    /// Number of remaining objects by finalizer.
    pub finalizers: BTreeMap<String, usize>,
}

struct ConditionType {
    name: &'static str,
    reason: &'static str,
    message: &'static str,
}

/// The condition types in order, each with the reason and message used when it is false.
const CONDITION_TYPES: [ConditionType; 5] = [
    ConditionType {
        name: "NamespaceDeletionDiscoveryFailure",
        reason: "ResourcesDiscovered",
        message: "All resources successfully discovered",
    },
    ConditionType {
        name: "NamespaceDeletionGroupVersionParsingFailure",
        reason: "ParsedGroupVersions",
        message: "All legacy kube types successfully parsed",
    },
    ConditionType {
        name: "NamespaceDeletionContentFailure",
        reason: "ContentDeleted",
        message: "All content successfully deleted, may be waiting on finalization",
    },
    ConditionType {
        name: "NamespaceContentRemaining",
        reason: "ContentRemoved",
        message: "All content successfully removed",
    },
    ConditionType {
        name: "NamespaceFinalizersRemaining",
        reason: "ContentHasNoFinalizers",
        message: "All content-preserving finalizers finished",
    },
];

/// Returns the updated conditions, or `None` if they are unchanged.
pub fn conditions(current: &[Value], result: &DeletionResult, now: Timestamp) -> Option<Vec<Value>> {
    let mut conditions = current.to_vec();
    for kind in &CONDITION_TYPES {
        let problem = problem(kind.name, result);
        let (status, (reason, message)) = match problem {
            Some((reason, message)) => ("True", (reason, message)),
            None => ("False", (kind.reason, kind.message.to_owned())),
        };

        let condition = conditions.iter_mut().find(|condition| condition["type"] == kind.name);
        match condition {
            Some(condition) => {
                if condition["status"] != status {
                    condition["lastTransitionTime"] = meta::time(now).into();
                }
                condition["status"] = status.into();
                condition["reason"] = reason.into();
                condition["message"] = message.into();
            }
            None => conditions.push(json!({
                "type": kind.name, "status": status, "lastTransitionTime": meta::time(now), "reason": reason, "message": message,
            })),
        }
    }

    (conditions != current).then_some(conditions)
}

/// Returns the reason and message of a condition if it is true.
fn problem(kind: &str, result: &DeletionResult) -> Option<(&'static str, String)> {
    let list = |parts: Vec<String>| parts.join(", ");
    match kind {
        "NamespaceDeletionDiscoveryFailure" => result.discovery.clone().map(|error| ("DiscoveryFailed", error)),
        "NamespaceDeletionContentFailure" if !result.failures.is_empty() => {
            let mut failures = result.failures.clone();
            failures.sort();
            let count = failures.len();
            Some((
                "ContentDeletionFailed",
                format!("Failed to delete all resource types, {count} remaining: {}", list(failures)),
            ))
        }
        "NamespaceContentRemaining" if !result.remaining.is_empty() => {
            let parts = result.remaining.iter().map(|(name, count)| format!("{name} has {count} resource instances"));
            Some(("SomeResourcesRemain", format!("Some resources are remaining: {}", list(parts.collect()))))
        }
        "NamespaceFinalizersRemaining" if !result.finalizers.is_empty() => {
            let parts = result.finalizers.iter().map(|(name, count)| format!("{name} in {count} resource instances"));
            let parts = list(parts.collect());
            Some(("SomeFinalizersRemain", format!("Some content in the namespace has finalizers remaining: {parts}")))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_report_remaining_content_until_it_is_deleted() {
        let at = |text: &str| text.parse::<Timestamp>().expect("a timestamp");
        let mut result = DeletionResult::default();
        result.remaining.insert("configmaps.".to_owned(), 2);
        result.finalizers.insert("a.test/hold".to_owned(), 1);
        let blocked = conditions(&[], &result, at("2026-01-01T00:00:00Z")).expect("new ones");
        let reported: Vec<_> =
            blocked.iter().map(|condition| (condition["status"].as_str(), condition["message"].as_str())).collect();
        assert_eq!(
            reported[2],
            (Some("False"), Some("All content successfully deleted, may be waiting on finalization"))
        );

        assert_eq!(
            reported[3],
            (Some("True"), Some("Some resources are remaining: configmaps. has 2 resource instances"))
        );

        let finalizers = "Some content in the namespace has finalizers remaining: a.test/hold in 1 resource instances";
        assert_eq!(reported[4], (Some("True"), Some(finalizers)));
        assert_eq!(conditions(&blocked, &result, at("2026-01-01T00:01:00Z")), None);

        let empty = conditions(&blocked, &DeletionResult::default(), at("2026-01-01T00:02:00Z")).expect("changed");
        assert_eq!(
            (&empty[3]["reason"], &empty[3]["lastTransitionTime"]),
            (&json!("ContentRemoved"), &json!("2026-01-01T00:02:00Z"))
        );
        assert_eq!(empty[0]["lastTransitionTime"], "2026-01-01T00:00:00Z");
    }
}
