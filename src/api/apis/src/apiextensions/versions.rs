//! Validation of a CRD's versions: their schemas, subresources, printer columns and selectable fields.
//!
//! kube-apiserver's internal type moves a field that is identical in all versions to the top level of the spec. Errors
//! in such a field are reported once, at that path.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use serde_json::Value;

use super::{paths, schema};
use crate::{
    checks,
    golang::{Shape, Struct},
    json::{entries, field, flag, has, list, non_null, text},
};

const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const SELECTABLE_FIELDS_MAX: usize = 8;
/// Maximum length of `deprecationWarning`, in bytes.
const WARNING_MAX: usize = 256;

static VERSION: Struct = Struct(&[
    ("Name", "name", Shape::Str),
    ("Served", "served", Shape::Bool),
    ("Storage", "storage", Shape::Bool),
    ("Deprecated", "deprecated", Shape::Bool),
    ("DeprecationWarning", "deprecationWarning", Shape::Any),
    ("Schema", "", Shape::Fixed("null")),
    ("Subresources", "", Shape::Fixed("null")),
    ("AdditionalPrinterColumns", "", Shape::Fixed("null")),
    ("SelectableFields", "", Shape::Fixed("null")),
]);
static VERSIONS: Struct = Struct(&[("v", "versions", Shape::List(&VERSION))]);

/// Each version is compared with all others, and is served as a resource of its own.
pub(super) const VERSIONS_MAX: usize = 100;

/// Returns the field `name` if it is identical in all versions.
fn shared<'a>(versions: &'a [Value], name: &str) -> Option<&'a Value> {
    let (first, rest) = versions.split_first()?;
    let value = field(first, name);
    rest.iter().all(|other| field(other, name) == value).then_some(value)
}

/// Validates `spec.versions`, except for the fields that [`check_shared`] covers.
pub(super) fn check(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let versions = list(spec, "versions");
    let field_path = path.child("versions");
    if versions.len() > VERSIONS_MAX {
        return errors.push(FieldError::too_many(&field_path, versions.len(), VERSIONS_MAX));
    }

    let has_schema = |version: &Value| has(field(version, "schema"), "openAPIV3Schema");
    for (index, _) in versions.iter().enumerate().filter(|(_, version)| !has_schema(version)) {
        let path = field_path.index(index).child("schema").child("openAPIV3Schema");
        errors.push(FieldError::required(&path, ""));
    }

    if flag(spec, "preserveUnknownFields")
        && versions.iter().any(|version| has_defaults(field(field(version, "schema"), "openAPIV3Schema")))
    {
        let detail = "must be false in order to use defaults in the schema";
        errors.push(FieldError::invalid(&path.child("preserveUnknownFields"), true, detail));
    }

    let mut seen = HashSet::new();
    let mut unique = true;
    for (index, version) in versions.iter().enumerate() {
        let path = field_path.index(index);
        let name = text(version, "name");
        unique &= seen.insert(name);
        let problems = names::is_dns1035_label(name);
        if !problems.is_empty() {
            errors.push(FieldError::invalid(&path.child("name"), name, problems.join(",")));
        }
        check_version(versions, version, &path, errors);
    }

    let mut reject = |detail: &str| {
        let rendered = VERSIONS.render(spec);
        let rendered = rendered.strip_prefix("{\"v\":").and_then(|rest| rest.strip_suffix('}')).unwrap_or_default();
        errors.push(checks::rendered_error(ErrorKind::Invalid, &field_path, rendered, detail));
    };
    if !unique {
        reject("must contain unique version names");
    }
    if versions.iter().filter(|version| flag(version, "storage")).count() != 1 {
        reject("must have exactly one version marked as storage version");
    }
}

/// Whether a schema or any of its descendants has a default.
fn has_defaults(schema: &Value) -> bool {
    has(schema, "default")
        || ["items", "not", "additionalProperties"].iter().filter_map(|name| non_null(schema, name)).any(has_defaults)
        || ["allOf", "anyOf", "oneOf"].iter().flat_map(|name| list(schema, name)).any(has_defaults)
        || entries(schema, "properties").any(|(_, property)| has_defaults(property))
}

/// Whether a version enables the status subresource.
fn has_status(version: &Value) -> bool {
    has(field(version, "subresources"), "status")
}

fn check_version(versions: &[Value], version: &Value, path: &Path, errors: &mut ErrorList) {
    if has(version, "deprecationWarning") {
        let warning = text(version, "deprecationWarning");
        check_warning(flag(version, "deprecated"), warning, &path.child("deprecationWarning"), errors);
    }

    if shared(versions, "schema").is_none() {
        let field_path = path.child("schema").child("openAPIV3Schema");
        check_schema(field(version, "schema"), has_status(version), &field_path, errors);
    }

    if shared(versions, "subresources").is_none() {
        check_subresources(field(version, "subresources"), &path.child("subresources"), errors);
    }
    if shared(versions, "additionalPrinterColumns").is_none() {
        check_columns(list(version, "additionalPrinterColumns"), &path.child("additionalPrinterColumns"), errors);
    }

    let fields = list(version, "selectableFields");
    if shared(versions, "selectableFields").is_none() && !fields.is_empty() {
        let field_path = path.child("selectableFields");
        if shared(versions, "schema").is_some() {
            // A shared schema has moved to the top level, so this version counts as having none.
            let detail = "may only be set when `version.schema.openAPIV3Schema` is not included";
            errors.push(FieldError::invalid(&field_path, "", detail));
        } else {
            check_selectable(fields, field(field(version, "schema"), "openAPIV3Schema"), &field_path, errors);
        }
    }
}

fn check_warning(deprecated: bool, warning: &str, path: &Path, errors: &mut ErrorList) {
    let mut reject = |detail: &str| errors.push(FieldError::invalid(path, warning, detail));
    if !deprecated {
        reject("can only be set for deprecated versions");
        return;
    }

    if warning.len() > WARNING_MAX {
        reject(&format!("must be <= {WARNING_MAX} characters long"));
    }
    if warning.is_empty() {
        reject("must not be an empty string");
    }

    // The ASCII space is the only printable whitespace character.
    let is_unprintable = |character: char| character.is_control() || character.is_whitespace() && character != ' ';
    if let Some(index) = warning.find(is_unprintable) {
        reject(&format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        ));
    }
}

/// Validates the fields that are identical in all versions.
pub(super) fn check_shared(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let versions = list(spec, "versions");
    let schema = shared(versions, "schema");
    if let Some(schema) = schema {
        check_schema(
            schema,
            versions.iter().any(has_status),
            &path.child("validation").child("openAPIV3Schema"),
            errors,
        );
    }

    if let Some(subresources) = shared(versions, "subresources") {
        check_subresources(subresources, &path.child("subresources"), errors);
    }
    if let Some(Value::Array(columns)) = shared(versions, "additionalPrinterColumns") {
        check_columns(columns, &path.child("additionalPrinterColumns"), errors);
    }

    if let Some(Value::Array(fields)) = shared(versions, "selectableFields") {
        let field_path = path.child("selectableFields");
        match schema {
            Some(schema) => check_selectable(fields, field(schema, "openAPIV3Schema"), &field_path, errors),
            None if fields.is_empty() => {}
            None => {
                errors.push(FieldError::invalid(
                    &field_path,
                    "",
                    "may only be set when validations.schema is included",
                ));
            }
        }
    }
}

fn check_schema(schema: &Value, has_status: bool, path: &Path, errors: &mut ErrorList) {
    if has(schema, "openAPIV3Schema") {
        schema::check(field(schema, "openAPIV3Schema"), has_status, path, errors);
    }
}

fn check_columns(columns: &[Value], path: &Path, errors: &mut ErrorList) {
    for (index, column) in columns.iter().enumerate() {
        let path = path.index(index);
        checks::required(errors, &path.child("name"), text(column, "name"));
        let detail = format!("must be one of {}", COLUMN_TYPES.join(","));
        match text(column, "type") {
            "" => errors.push(FieldError::required(&path.child("type"), detail)),
            kind if !COLUMN_TYPES.contains(&kind) => {
                errors.push(FieldError::invalid(&path.child("type"), kind, detail))
            }
            _ => {}
        }

        let format = text(column, "format");
        if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
            let detail = format!("must be one of {}", COLUMN_FORMATS.join(","));
            errors.push(FieldError::invalid(&path.child("format"), format, detail));
        }

        let field_path = path.child("JSONPath");
        let json_path = text(column, "jsonPath");
        if checks::required(errors, &field_path, json_path) {
            check_json_path(json_path, &field_path, errors);
        }
    }
}

/// Validates a simple JSON path such as `.spec.replicas`, and returns whether it is valid.
fn check_json_path(json_path: &str, path: &Path, errors: &mut ErrorList) -> bool {
    let is_valid = json_path.starts_with('.');
    if !is_valid {
        errors.push(FieldError::invalid(path, json_path, "must be a simple json path starting with ."));
    }
    is_valid
}

fn check_subresources(subresources: &Value, path: &Path, errors: &mut ErrorList) {
    if !has(subresources, "scale") {
        return;
    }

    let path = path.child("scale");
    let scale = field(subresources, "scale");
    for (name, root) in [("specReplicasPath", "spec"), ("statusReplicasPath", "status")] {
        let field_path = path.child(name);
        let json_path = text(scale, name);
        if checks::required(errors, &field_path, json_path)
            && check_json_path(json_path, &field_path, errors)
            && !json_path.starts_with(&format!(".{root}."))
        {
            errors.push(FieldError::invalid(&field_path, json_path, format!("should be a json path under .{root}")));
        }
    }

    let field_path = path.child("labelSelectorPath");
    let json_path = text(scale, "labelSelectorPath");
    if !json_path.is_empty()
        && check_json_path(json_path, &field_path, errors)
        && ![".spec.", ".status."].iter().any(|root| json_path.starts_with(root))
    {
        let detail = "should be a json path under either .spec or .status";
        errors.push(FieldError::invalid(&field_path, json_path, detail));
    }
}

/// Selectable fields must refer to a string, boolean or integer outside `metadata`.
fn check_selectable(fields: &[Value], schema: &Value, path: &Path, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, selectable) in fields.iter().enumerate() {
        let field_path = path.index(index).child("jsonPath");
        let json_path = text(selectable, "jsonPath");
        if !checks::required(errors, &field_path, json_path) {
            continue;
        }

        let target = match paths::find(json_path, schema, false) {
            Ok(target) => target,
            Err(detail) => {
                errors.push(FieldError::invalid(&field_path, json_path, format!("is an invalid path: {detail}")));
                continue;
            }
        };
        if target.root == "metadata" {
            errors.push(FieldError::invalid(&field_path, json_path, "must not point to fields in metadata"));
        }

        if !matches!(text(target.schema, "type"), "string" | "boolean" | "integer") {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.push(FieldError::invalid(&field_path, json_path, detail));
        }
        if !seen.insert(target.path) {
            errors.push(FieldError::duplicate(&field_path, json_path));
        }
    }

    if seen.len() > SELECTABLE_FIELDS_MAX {
        errors.push(FieldError::too_many(path, seen.len(), SELECTABLE_FIELDS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors_for(change: impl Fn(&mut Value)) -> Vec<String> {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "size": {"type": "integer"}, "tags": {"type": "array", "items": {"type": "string"}}}}}}});
        let mut spec =
            json!({"versions": [{"name": "v1", "storage": true, "schema": schema}, {"name": "v2", "schema": schema}]});
        change(&mut spec["versions"]);
        let mut errors = ErrorList::new();
        check(&spec, &Path::new("spec"), &mut errors);
        check_shared(&spec, &Path::new("spec"), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn deprecation_warning_must_be_printable_and_on_deprecated_version() {
        let warn = |deprecated: bool, warning: &str| {
            errors_for(|versions| {
                versions[1]["deprecated"] = deprecated.into();
                versions[1]["deprecationWarning"] = warning.into();
            })
        };
        assert!(warn(true, "use v1").is_empty());

        let path = "spec.versions[1].deprecationWarning: Invalid value";
        assert_eq!(warn(false, ""), [format!("{path}: \"\": can only be set for deprecated versions")]);
        assert_eq!(warn(true, ""), [format!("{path}: \"\": must not be an empty string")]);
        let unprintable = "must only contain printable UTF-8 characters; non-printable character found at index 1";
        assert_eq!(warn(true, "a\nb"), [format!("{path}: \"a\\nb\": {unprintable}")]);
    }

    #[test]
    fn selectable_fields_must_refer_to_scalars() {
        let select_in_all_versions = |path: &str| {
            errors_for(|versions| {
                for version in versions.as_array_mut().unwrap() {
                    version["selectableFields"] = json!([{"jsonPath": path}]);
                }
            })
        };
        assert!(select_in_all_versions(".spec.size").is_empty());

        let assert_rejected = |path: &str, detail: &str| {
            assert_eq!(
                select_in_all_versions(path),
                [format!("spec.selectableFields[0].jsonPath: Invalid value: \"{path}\": {detail}")]
            );
        };
        assert_rejected(".spec.none", "is an invalid path: does not refer to a valid field");
        assert_rejected("spec", "is an invalid path: expected [ or . but got: spec");
        assert_rejected(
            ".spec.tags",
            "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.",
        );

        assert_eq!(
            errors_for(|versions| versions[0]["selectableFields"] = json!([{"jsonPath": ".spec.size"}])),
            [
                "spec.versions[0].selectableFields: Invalid value: \"\": may only be set when `version.schema.openAPIV3Schema` is not included"
            ]
        );
    }
}
