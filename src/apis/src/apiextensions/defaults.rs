//! Validates the `default` values in a CRD schema against that schema.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    schema::custom,
};
use serde_json::Value;

use super::embedded_resource;
use crate::json::{entries, flag, non_null};

/// Validates every default in a root schema.
pub(super) fn check(schema: &Value, path: &Path, errors: &mut ErrorList) {
    check_recursive(schema, true, path, errors);
}

fn check_recursive(schema: &Value, is_root: bool, path: &Path, errors: &mut ErrorList) {
    let is_embedded = is_root || flag(schema, "x-kubernetes-embedded-resource");
    if let Some(default) = non_null(schema, "default") {
        check_default(schema, default, is_embedded, &path.child("default"), errors);
    }

    // Defaults under `additionalProperties` are not checked.
    if let Some(items) = non_null(schema, "items") {
        check_recursive(items, false, &path.child("items"), errors);
    }

    for (name, property) in entries(schema, "properties") {
        // The `metadata`, `apiVersion` and `kind` of a resource are not defaulted.
        if !(is_embedded && matches!(name.as_str(), "metadata" | "apiVersion" | "kind")) {
            check_recursive(property, false, &path.child("properties").key(name), errors);
        }
    }
}

fn check_default(schema: &Value, default: &Value, is_embedded: bool, path: &Path, errors: &mut ErrorList) {
    let compiled = custom::compile_subschema(schema, is_embedded);
    let mut pruned = default.clone();
    custom::prune(&compiled, &mut pruned);
    if pruned != *default {
        errors.push(FieldError::invalid(path, default.clone(), "must not have unknown fields"));
    }
    let before = errors.len();
    embedded_resource::validate(&compiled, default, path, errors);
    if errors.len() == before {
        errors.extend(custom::validate_subschema(&compiled, default, path));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaults_must_satisfy_their_schema() {
        let errors_for = |schema: Value| {
            let mut errors = ErrorList::new();
            check(&json!({"type": "object", "properties": {"a": schema}}), &Path::new("s"), &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert!(errors_for(json!({"type": "integer", "default": 1})).is_empty());
        assert_eq!(
            errors_for(json!({"type": "integer", "default": "x"})),
            ["s.properties[a].default: Invalid value: \"string\":  in body must be of type integer: \"string\""]
        );

        assert_eq!(
            errors_for(json!({"type": "object", "default": {"b": 1}, "properties": {"c": {"type": "string"}}})),
            ["s.properties[a].default: Invalid value: {\"b\":1}: must not have unknown fields"]
        );
        assert_eq!(
            errors_for(json!({"type": "string", "enum": ["a"], "default": "b"})),
            ["s.properties[a].default: Unsupported value: \"b\": supported values: \"a\""]
        );
    }
}
