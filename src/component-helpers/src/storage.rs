//! StorageClass topology constraints.

use k8s_openapi::api::storage::v1::StorageClass;

use crate::labels::Labels;

/// Returns whether the `allowedTopologies` of `class` permit provisioning on a node with these labels.
pub fn topology_allows(class: &StorageClass, labels: &Labels) -> bool {
    let allowed = class.allowed_topologies.as_deref().unwrap_or_default();
    allowed.is_empty()
        || allowed.iter().any(|term| {
            let mut expressions = term.match_label_expressions.iter().flatten();
            expressions
                .all(|expression| labels.get(&expression.key).is_some_and(|value| expression.values.contains(value)))
        })
}
