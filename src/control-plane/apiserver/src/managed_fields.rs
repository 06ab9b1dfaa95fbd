//! Field ownership tracking (`managedFields`): runs `apimachinery`'s field manager with the resource's schema.

use apimachinery::{
    schema::Schema,
    status::{Status, StatusCause},
    structured::{self, ApplyError, Request},
};
use jiff::Timestamp;
use serde_json::Value;

use crate::{
    endpoints::{Failure, body::Target},
    fail,
    registry::meta,
    resources::Resource,
    schemas,
};

fn resource_schema(resource: &Resource) -> Option<Schema> {
    schemas::lookup(&Target::for_resource(resource))
}

/// Records `manager` as the owner of the fields set in a new object.
pub fn on_create(resource: &Resource, object: &mut Value, manager: &str, now: Timestamp) {
    let Some(schema) = resource_schema(resource) else { return };
    let api_version = resource.api_version();
    let request = Request { schema: &schema, api_version: &api_version, subresource: None, manager, now };
    structured::create(&request, object);
}

/// Records `manager` as the owner of the fields changed by an update.
pub fn on_update(
    resource: &Resource,
    subresource: Option<&str>,
    object: &mut Value,
    old: &Value,
    manager: &str,
    now: Timestamp,
) {
    // The server sets the fields of a binding, so the caller does not become their owner.
    if subresource == Some("binding") {
        return;
    }

    let Some(schema) = resource_schema(resource) else { return };
    let api_version = resource.api_version();
    let request = Request { schema: &schema, api_version: &api_version, subresource, manager, now };
    structured::update(&request, object, old);
}

/// Merges `config` into `live` and returns the result with updated `managedFields`.
///
/// # Errors
/// Returns 409 for an ownership conflict, 400 if `config` sets `managedFields`, and 500 if it violates the schema.
pub fn apply(
    resource: &Resource,
    subresource: Option<&str>,
    live: Option<&Value>,
    config: &Value,
    manager: &str,
    force: bool,
    now: Timestamp,
) -> Result<Value, Failure> {
    let Some(schema) = resource_schema(resource) else { return Err(fail::unknown_patch().into()) };
    let api_version = resource.api_version();
    let request = Request { schema: &schema, api_version: &api_version, subresource, manager, now };
    let applied = structured::apply(&request, live, config, force).map_err(|error| match error {
        ApplyError::Conflicts(ref conflicts) => {
            let causes = conflicts.iter().map(|conflict| StatusCause {
                reason: "FieldManagerConflict".into(),
                message: format!("conflict with {}", conflict.manager),
                field: conflict.path.clone(),
            });
            Status::apply_conflict(error.to_string(), causes.collect())
        }
        ApplyError::ManagedFieldsSet => Status::bad_request(error.to_string()),
        ApplyError::SchemaMismatch(msg) => {
            let namespace = meta::str_field(config, "namespace");
            let name = meta::str_field(config, "name");
            let kind = format!("{}/{}, Kind={}", resource.group, resource.version, resource.kind);
            Status::unknown(format!("failed to create typed patch object ({namespace}/{name}; {kind}): {msg}"))
        }
    })?;
    Ok(applied.object)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::Table;

    #[test]
    fn apply_reports_conflicts_and_schema_errors() {
        let table = Table::builtin();
        let resource = table.find("", "v1", "configmaps").unwrap();
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let config = |value: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"a": value}});
        let live = apply(resource, None, None, &config("1"), "one", false, now).unwrap();
        let failure = apply(resource, None, Some(&live), &config("2"), "two", false, now).unwrap_err();
        assert_eq!(failure.code(), 409);
        assert_eq!(failure.message, "Apply failed with 1 conflict: conflict with \"one\": .data.a");

        let invalid = json!({"metadata": {"name": "c"}, "nope": 1});
        let failure = apply(resource, None, None, &invalid, "one", false, now).unwrap_err();
        assert_eq!(
            failure.message,
            "failed to create typed patch object (/c; /v1, Kind=ConfigMap): .nope: field not declared in schema"
        );
    }
}
