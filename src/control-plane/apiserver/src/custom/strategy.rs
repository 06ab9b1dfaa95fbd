//! The registry strategy for custom resources: pruning, defaulting, validation, generation and the `status`
//! subresource.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    gotext, kinds, names,
    schema::custom as schema,
};
use serde_json::Value;

use super::{CompiledSchema, CrdVersion, JsonPath, LazySchema};
use crate::{registry::meta, subresources::build_scale};

impl CrdVersion {
    /// Returns whether an object stored at `revision` can be served without pruning or defaulting.
    pub fn is_current(&self, revision: u64) -> bool {
        !self.differs_from_storage && revision > self.crd_revision.0
    }

    /// Returns the schema for the object's `apiVersion`, or else the storage version's.
    fn schema_for(&self, object: &Value) -> &LazySchema {
        let (_, version) = kinds::split_api_version(object["apiVersion"].as_str().unwrap_or_default());
        self.versions.get(version).unwrap_or(&self.stored)
    }

    /// Removes the fields that the object's own version does not declare.
    pub fn prune(&self, mut object: Value) -> Value {
        schema::conform(&self.schema_for(&object).compiled().schema, &mut object);
        object
    }

    /// Prunes a stored object and applies defaults, which may have been added since it was written.
    pub fn prune_and_default(&self, object: Value) -> Value {
        let mut object = self.prune(object);
        schema::fill_defaults(&self.schema_for(&object).compiled().schema, &mut object);
        object
    }

    /// Prepares a stored object for serving in this version when no webhook conversion is needed.
    pub fn from_storage(&self, object: Value) -> Value {
        let mut object = self.prune_and_default(object);
        if *self.schema_for(&object) != *self.schema {
            schema::conform(&self.schema.compiled().schema, &mut object);
        }
        object
    }

    /// Prunes an object to the storage version's schema.
    pub fn to_storage(&self, mut object: Value) -> Value {
        if self.differs_from_storage {
            schema::conform(&self.stored.compiled().schema, &mut object);
        }
        object
    }

    /// Validates a new object against the schema and the CEL rules.
    pub fn validate_create(&self, object: &Value) -> ErrorList {
        let compiled = self.schema.compiled();
        let schema = &compiled.schema;
        let mut errors = apis::validate_custom(object);
        errors.extend(schema::validate(schema, object, None));
        self.check_scale(None, object, &mut errors);
        apis::validate_embedded(schema, object, &Path::root(), &mut errors);
        errors.extend(schema::validate_lists(schema, object));
        Self::check_rules(&compiled, object, None, &mut errors);
        errors
    }

    /// Validates an update. Returns the errors and the ratcheted warnings.
    pub fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value) -> (ErrorList, Vec<String>) {
        let compiled = self.schema.compiled();
        let schema = &compiled.schema;
        let mut errors = if subresource == Some("status") {
            schema::validate_status(schema, new, old)
        } else {
            schema::validate(schema, new, Some(old))
        };
        self.check_scale(subresource, new, &mut errors);
        if subresource != Some("status") {
            apis::validate_embedded(schema, new, &Path::root(), &mut errors);
        }

        // Ratcheting: list-type violations are allowed if the old object already had some.
        if schema::validate_lists(schema, old).is_empty() {
            errors.extend(schema::validate_lists(schema, new));
        }
        let warnings = Self::check_rules(&compiled, new, Some(old), &mut errors);
        (apis::validate_custom_update(new, old).into_iter().chain(errors).collect(), warnings)
    }

    /// Evaluates the CEL rules, unless schema errors make the object unsafe to evaluate.
    fn check_rules(compiled: &CompiledSchema, new: &Value, old: Option<&Value>, errors: &mut ErrorList) -> Vec<String> {
        let Some(rules) = &compiled.rules else { return Vec::new() };
        let blocks = |error: &FieldError| {
            matches!(
                error.kind,
                ErrorKind::NotSupported
                    | ErrorKind::Required
                    | ErrorKind::TooLong
                    | ErrorKind::TooMany
                    | ErrorKind::TypeInvalid
            )
        };

        if errors.iter().any(blocks) {
            let msg = "some validation rules were not checked because the object was invalid; correct the existing errors to complete \
                       validation";
            errors.push(FieldError::invalid(&Path::root(), Value::Null, msg));
            return Vec::new();
        }

        let (rule_errors, warnings) = rules.validate(new, old);
        errors.extend(rule_errors);
        warnings
    }

    /// Checks that the `scale` paths are either unset or hold valid values.
    fn check_scale(&self, subresource: Option<&str>, object: &Value, errors: &mut ErrorList) {
        let Some(scale) = &self.scale else { return };
        let mut check = |path: &JsonPath| {
            let mut reject = |value: i64, msg: String| {
                errors.push(FieldError::invalid(&Path::new(path.as_str()), value, msg));
            };
            match path.first(object) {
                None => {}
                Some(value) => match value.as_i64() {
                    Some(number) if number < 0 => reject(number, "should be a non-negative integer".into()),
                    Some(number) if number > i64::from(i32::MAX) => {
                        reject(number, format!("should be less than or equal to {}", i32::MAX));
                    }
                    Some(_) => {}
                    None => reject(0, wrong_type(path, value, "int64")),
                },
            }
        };
        if subresource != Some("status") {
            check(&scale.spec);
        }

        check(&scale.status);
        if let Some(path) = &scale.selector
            && let Some(value) = path.first(object).filter(|value| !value.is_string())
        {
            let msg = wrong_type(path, value, "string");
            errors.push(FieldError::invalid(&Path::new(path.as_str()), "", msg));
        }
    }

    /// Returns warnings for newly added finalizers whose names are invalid or not domain-qualified.
    pub fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let before: HashSet<&str> = old.into_iter().flat_map(|old| meta::list(old, "finalizers")).collect();
        let mut added: Vec<&str> =
            meta::list(new, "finalizers").into_iter().filter(|finalizer| !before.contains(finalizer)).collect();
        added.sort_unstable();
        added.dedup();

        let mut warnings = Vec::new();
        for finalizer in added {
            let quoted = gotext::quote(finalizer);
            let mut warn = |msg: &str| warnings.push(format!("metadata.finalizers: {quoted}: {msg}"));
            names::is_qualified_name(finalizer).iter().for_each(|msg| warn(msg));
            if finalizer.contains('/') || matches!(finalizer, "orphan" | "foregroundDeletion" | "kubernetes") {
                continue;
            }
            let with_path = if finalizer.contains('.') { " including a path (/)" } else { "" };
            warn(&format!(
                "prefer a domain-qualified finalizer name{with_path} to avoid accidental conflicts with other finalizer writers"
            ));
        }

        warnings
    }

    /// Initializes `generation`, and drops `status` if it is a subresource.
    pub fn prepare_for_create(&self, object: &mut Value) {
        meta::set(object, "generation", 1);
        if self.has_status
            && let Some(fields) = object.as_object_mut()
        {
            fields.remove("status");
        }
    }

    /// Resets the fields that this (sub)resource may not change to their `old` values, and increments `generation` if
    /// needed.
    pub fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        if subresource == Some("status") {
            let status = new.get("status").cloned();
            let metadata = new["metadata"].take();
            *new = old.clone();

            let fields = new.as_object_mut();
            match (status, fields) {
                (Some(status), Some(fields)) => {
                    fields.insert("status".into(), status);
                }
                (None, Some(fields)) => {
                    fields.remove("status");
                }
                _ => {}
            }

            // A status update may change no metadata except `managedFields`.
            if let Some(managed) = metadata.get("managedFields") {
                meta::set(new, "managedFields", managed.clone());
            }
            return;
        }

        if self.has_status {
            match old.get("status") {
                Some(status) => new["status"] = status.clone(),
                None => {
                    new.as_object_mut().map(|fields| fields.remove("status"));
                }
            }
        }

        let generation_fields = |object: &Value| {
            let mut object = object.clone();
            if let Some(fields) = object.as_object_mut() {
                fields.remove("metadata");
                fields.remove("apiVersion");
                if self.has_status {
                    fields.remove("status");
                }
            }
            object
        };

        let generation = meta::number(old, "generation").unwrap_or(0);
        let changed = generation_fields(new) != generation_fields(old);
        meta::set(new, "generation", if changed { generation + 1 } else { generation });
    }

    /// Returns the object's `Scale`, or `None` if the subresource is disabled.
    pub fn scale_of(&self, object: &Value) -> Option<Value> {
        let scale = self.scale.as_ref()?;
        let selector = scale.selector.as_ref().and_then(|path| path.first(object)).and_then(Value::as_str);
        Some(build_scale(object, scale.spec.first(object), scale.status.first(object), selector.unwrap_or_default()))
    }
}

/// Formats a type error like Go's `unstructured` accessors.
fn wrong_type(path: &JsonPath, value: &Value, expected: &str) -> String {
    let kind = gotext::type_name(value);
    format!("{} accessor error: {} is of the type {kind}, expected {expected}", path.as_str(), gotext::plain(value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn custom(schema: &Value) -> std::sync::Arc<CrdVersion> {
        let crd = json!({"spec": {"versions": [{"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}}]}});
        super::super::tests::resources_of(&crd)[0].custom.clone().unwrap()
    }

    fn texts(errors: &ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn cel_rules_are_skipped_after_blocking_schema_errors() {
        let custom = custom(&json!({"type": "object", "properties": {"spec": {
            "type": "object", "properties": {"size": {"type": "integer", "maximum": 5}, "replicas": {"type": "integer"}},
            "x-kubernetes-validations": [{"rule": "self.size < 4", "message": "too much"}]}}}));
        let validate = |spec: Value| texts(&custom.validate_create(&json!({"metadata": {"name": "a"}, "spec": spec})));
        assert!(validate(json!({"size": 3, "replicas": 1})).is_empty());

        assert_eq!(
            validate(json!({"size": 6})),
            [
                "spec.size: Invalid value: 6: spec.size in body should be less than or equal to 5",
                "spec: Invalid value: too much"
            ]
        );

        let unchecked = "<nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the \
                         existing errors to complete validation";
        assert_eq!(validate(json!({"size": "a"}))[1], unchecked);
        assert_eq!(
            validate(json!({"size": 1, "replicas": -1})),
            [".spec.replicas: Invalid value: -1: should be a non-negative integer"]
        );
    }

    #[test]
    fn unqualified_finalizers_are_accepted_with_warning() {
        let custom = custom(&json!({"type": "object"}));
        let object = json!({"metadata": {"name": "a", "finalizers": ["mine", "a.example", "a.example/b", "orphan"]}});
        assert!(custom.validate_create(&object).is_empty());

        let end = "to avoid accidental conflicts with other finalizer writers";
        assert_eq!(
            custom.warnings(&object, None),
            [
                format!(
                    "metadata.finalizers: \"a.example\": prefer a domain-qualified finalizer name including a path (/) {end}"
                ),
                format!("metadata.finalizers: \"mine\": prefer a domain-qualified finalizer name {end}"),
            ]
        );
        assert!(custom.warnings(&object, Some(&object)).is_empty());
    }

    #[test]
    fn status_subresource_is_isolated_and_does_not_bump_generation() {
        let crd = json!({"spec": {"versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}}]}});
        let resources = super::super::tests::resources_of(&crd);
        let custom = resources[0].custom.as_ref().unwrap();
        let old = json!({"metadata": {"generation": 1}, "spec": {"a": 1}, "status": {"s": 1}});
        let mut new = json!({"metadata": {}, "spec": {"a": 2}, "status": {"s": 2}});
        custom.prepare_for_update(None, &mut new, &old);
        assert_eq!(new, json!({"metadata": {"generation": 2}, "spec": {"a": 2}, "status": {"s": 1}}));
        let mut new = json!({"metadata": {}, "spec": {"a": 2}, "status": {"s": 2}});
        custom.prepare_for_update(Some("status"), &mut new, &old);
        assert_eq!(new, json!({"metadata": {"generation": 1}, "spec": {"a": 1}, "status": {"s": 2}}));
    }
}
