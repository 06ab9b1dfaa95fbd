//! The `flowcontrol.apiserver.k8s.io` API group.

mod flow_schema;
pub(crate) mod mandatory;
mod priority_level_configuration;

use std::collections::HashSet;

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::{
    checks,
    json::{field, list, text},
    kind::Kind,
};

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "FlowSchema" => &flow_schema::FlowSchema,
        "PriorityLevelConfiguration" => &priority_level_configuration::PriorityLevelConfiguration,
        _ => return None,
    })
}

/// Validates the status conditions of a FlowSchema or PriorityLevelConfiguration.
fn check_status(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("status").child("conditions");
    let mut seen = HashSet::new();
    for (index, condition) in list(field(object, "status"), "conditions").iter().enumerate() {
        let (path, kind) = (path.index(index).child("type"), text(condition, "type"));
        if !seen.insert(kind) {
            errors.push(FieldError::duplicate(&path, kind));
        }
        checks::required(errors, &path, kind);
    }
}
