//! Status conditions.

use event_recorder::truncate_message;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::Problem;
use crate::api::items;

/// The condition types that the controller sets. It leaves all others alone.
const OWN_TYPES: [&str; 8] = [
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "Conflicted",
    "PartiallyInvalid",
    "OverlappingTLSConfig",
    "InsecureFrontendValidationMode",
    "SupportedVersion",
];

pub struct Condition {
    r#type: &'static str,
    status: &'static str,
    reason: &'static str,
    message: String,
}

impl Condition {
    pub fn new(r#type: &'static str, status: bool, reason: &'static str, message: impl Into<String>) -> Self {
        Self { r#type, status: if status { "True" } else { "False" }, reason, message: message.into() }
    }

    /// A condition that is true unless there is a problem. When it is true, its reason is its type.
    pub fn unless(r#type: &'static str, problem: Option<&Problem>) -> Self {
        match problem {
            Some(problem) => Self::new(r#type, false, problem.reason, &problem.message),
            None => Self::new(r#type, true, r#type, ""),
        }
    }

    /// The condition of an object that no controller has handled, as in the CRDs' defaults.
    pub fn pending(r#type: &'static str) -> Self {
        Self { r#type, status: "Unknown", reason: "Pending", message: "Waiting for controller".to_owned() }
    }
}

/// Returns the list that replaces `current`. A condition keeps its position, and its `lastTransitionTime` unless its
/// status changes.
pub fn merge(current: &Value, desired: Vec<Condition>, generation: Option<i64>, now: Timestamp) -> Value {
    let current = items(current);
    let desired = desired.into_iter().map(|Condition { r#type, status, reason, message }| {
        let unchanged = current.iter().find(|old| old["type"] == r#type && old["status"] == status);
        let since = unchanged.map(|old| old["lastTransitionTime"].clone());
        json!({
            "type": r#type, "status": status, "reason": reason, "message": truncate_message(message),
            "observedGeneration": generation.unwrap_or_default(),
            "lastTransitionTime": since.unwrap_or_else(|| now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string().into()),
        })
    });

    let is_own = |condition: &Value| OWN_TYPES.iter().any(|own| condition["type"] == *own);
    replace_own(current, desired.collect(), is_own, "type").into()
}

/// Replaces this controller's entries in a list that is shared with others and keyed by the field `key`. The order is
/// preserved, or two controllers would keep reordering the list.
pub fn replace_own(
    current: &[Value],
    mut desired: Vec<Value>,
    is_own: impl Fn(&Value) -> bool,
    key: &str,
) -> Vec<Value> {
    let mut merged = Vec::new();
    for entry in current {
        if !is_own(entry) {
            merged.push(entry.clone());
        } else if let Some(position) = desired.iter().position(|new| new[key] == entry[key]) {
            merged.push(desired.remove(position));
        }
    }
    merged.extend(desired);
    merged
}
