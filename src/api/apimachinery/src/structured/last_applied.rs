//! Migration from client-side to server-side `kubectl apply`, using the `last-applied-configuration` annotation.
//!
//! When kubectl applies to an object that has the annotation, it may take over the fields listed there without
//! conflicts. The annotation is kept up to date so that the user can return to client-side apply.

use std::collections::HashSet;

use serde_json::Value;

use super::{
    compare::Difference,
    managers::{ApplyError, ApplyResult, Conflict, Request, apply_config},
    merge::field_paths,
};
use crate::meta;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The field manager name that kubectl uses for server-side apply.
const KUBECTL: &str = "kubectl";
/// The limit on the total size of annotations, in bytes. The annotation is dropped if it would exceed this.
const ANNOTATIONS_MAX: usize = 256 * 1024;

/// Applies `config` to `live` and updates `managedFields`. `live` is `None` if the object does not exist yet.
///
/// # Errors
/// Fails if `config` does not match the schema or, without `force`, changes fields that other managers own.
pub fn apply(
    request: &Request<'_>,
    live: Option<&Value>,
    config: &Value,
    force: bool,
) -> Result<ApplyResult, ApplyError> {
    let applied = apply_config(request, live, config, force);
    let Some(last) = live.and_then(|live| meta::annotation(live, LAST_APPLIED)).filter(|_| request.manager == KUBECTL)
    else {
        return applied;
    };

    let mut applied = match (applied, live) {
        (Err(ApplyError::Conflicts(conflicts)), Some(live)) => {
            let conflicts = unresolved_conflicts(request, live, last, conflicts);
            if !conflicts.is_empty() {
                return Err(ApplyError::Conflicts(conflicts));
            }
            apply_config(request, Some(live), config, true)?
        }
        (applied, _) => applied?,
    };
    update_annotation(&mut applied, config);
    Ok(applied)
}

/// Keeps only the conflicts on fields that kubectl did not last apply, or that have changed since.
fn unresolved_conflicts(request: &Request<'_>, live: &Value, last: &str, conflicts: Vec<Conflict>) -> Vec<Conflict> {
    let Ok(last) = serde_json::from_str::<Value>(last) else { return conflicts };
    let difference = Difference::between(request.schema, &last, live);
    let kubectl_fields: HashSet<String> = field_paths(request.schema, &last)
        .difference(&difference.modified)
        .difference(&difference.added)
        .difference(&difference.removed)
        .paths()
        .into_iter()
        .collect();
    conflicts.into_iter().filter(|conflict| !kubectl_fields.contains(&conflict.path)).collect()
}

/// Records `config` in the annotation.
fn update_annotation(applied: &mut ApplyResult, config: &Value) {
    let mut config = config.clone();
    if let Some(annotations) = config.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
    }

    let text = format!("{}\n", crate::gotext::json(&config));
    let Some(annotations) = applied.object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) else {
        return;
    };
    let size = |(key, value): (&String, &Value)| key.len() + value.as_str().map_or(0, str::len);
    let others: usize = annotations.iter().filter(|(key, _)| *key != LAST_APPLIED).map(size).sum();
    if others + LAST_APPLIED.len() + text.len() > ANNOTATIONS_MAX {
        applied.changed |= annotations.remove(LAST_APPLIED).is_some();
    } else if annotations.get(LAST_APPLIED).and_then(Value::as_str) != Some(text.as_str()) {
        annotations.insert(LAST_APPLIED.to_owned(), text.into());
        applied.changed = true;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{schema::builtin, structured::managers};

    #[test]
    fn kubectl_takes_over_unchanged_last_applied_fields() {
        let schema = builtin::of("", "v1", "ConfigMap").unwrap();
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let request = |manager| Request { schema: &schema, api_version: "v1", subresource: None, manager, now };
        let config = |a: &str, b: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"a": a, "b": b}});
        let mut live = config("1", "2");
        live["metadata"]["uid"] = "u".into();
        live["metadata"]["annotations"] = json!({LAST_APPLIED: config("1", "2").to_string()});
        managers::create(&request("kubectl-client-side-apply"), &mut live);

        let applied = apply(&request(KUBECTL), Some(&live), &config("9", "2"), false).unwrap().object;
        assert_eq!(applied["data"]["a"], "9");
        assert_eq!(meta::annotation(&applied, LAST_APPLIED).unwrap().trim_end(), config("9", "2").to_string());
        assert!(apply(&request("other"), Some(&live), &config("9", "2"), false).is_err());

        live["data"]["a"] = "changed".into();
        let error = apply(&request(KUBECTL), Some(&live), &config("9", "2"), false).unwrap_err();
        assert!(error.to_string().contains(".data.a"), "{error}");
    }
}
