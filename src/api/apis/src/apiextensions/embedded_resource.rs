//! Validation of embedded resources (`x-kubernetes-embedded-resource`) in custom resources.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
    schema::Schema,
};
use serde_json::Value;

use crate::metadata;

/// Validates the `apiVersion`, `kind` and `metadata` of every embedded resource in `value`.
pub fn validate(schema: &Schema, value: &Value, path: &Path, errors: &mut ErrorList) {
    schema.walk(value, path, &mut |schema, value, path| {
        if value.is_object() && schema.rules.as_ref().is_some_and(|rules| rules.is_embedded) {
            check(value, path, errors);
        }
    });
}

fn check(object: &Value, path: &Path, errors: &mut ErrorList) {
    for name in ["apiVersion", "kind"] {
        if object.get(name).is_none() {
            errors.push(FieldError::required(&path.child(name), ""));
        }
    }

    for name in ["apiVersion", "kind"] {
        let field_path = path.child(name);
        match object.get(name) {
            None => {}
            Some(Value::String(text)) if text.is_empty() => {
                errors.push(FieldError::invalid(&field_path, "", "must not be empty"));
            }
            Some(Value::String(version)) if name == "apiVersion" => {
                let slashes = version.matches('/').count();
                if slashes > 1 {
                    let detail = format!("unexpected GroupVersion string: {version}");
                    errors.push(FieldError::invalid(&field_path, version.as_str(), detail));
                }
            }
            Some(Value::String(kind)) => {
                let problems = names::is_dns1035_label(&kind.to_lowercase());
                if !problems.is_empty() {
                    let detail = format!("may have mixed case, but should otherwise match: {}", problems.join(","));
                    errors.push(FieldError::invalid(&field_path, kind.as_str(), detail));
                }
            }
            Some(other) => errors.push(FieldError::invalid(&field_path, other.clone(), "must be a string")),
        }
    }

    if object.get("metadata").is_some() {
        metadata::validate_embedded(object, path, errors);
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::schema::custom;
    use serde_json::json;

    use super::*;

    #[test]
    fn embedded_resource_requires_valid_type_and_object_meta() {
        let schema = custom::compile(
            &json!({"type": "object", "properties": {"templates": {"type": "array", "items": {
                "type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}}}}),
            false,
        );

        let errors_for = |template: Value| {
            let mut errors = ErrorList::new();
            validate(&schema, &json!({"templates": [template]}), &Path::root(), &mut errors);
            errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect::<Vec<_>>()
        };
        assert!(errors_for(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"a": "b"}}})).is_empty());
        assert_eq!(
            errors_for(json!({})),
            ["templates[0].apiVersion: Required value", "templates[0].kind: Required value"]
        );

        assert_eq!(
            errors_for(json!({"apiVersion": "a/b/c", "kind": "P.d", "metadata": {"name": "a/b"}})),
            [
                "templates[0].apiVersion: Invalid value",
                "templates[0].kind: Invalid value",
                "templates[0].metadata.name: Invalid value"
            ]
        );
    }
}
