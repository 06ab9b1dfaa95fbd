//! Structural schema validation: every field has a type outside of `allOf`, `anyOf`, `oneOf` and `not`, which may only
//! validate values.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::json::{entries, field, flag, has, list, non_null, text};

/// The position of a schema relative to its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Logical junctors that take a list of schemas.
const JUNCTORS: [&str; 3] = ["anyOf", "allOf", "oneOf"];

/// Keywords that must be absent or empty in a structural schema, each with its name in error messages.
const UNSUPPORTED_KEYWORDS: [(&str, &str); 7] = [
    ("id", "id"),
    ("$schema", "schema"),
    ("$ref", "$ref"),
    ("patternProperties", "patternProperties"),
    ("dependencies", "dependencies"),
    ("additionalItems", "additionalItems"),
    ("definitions", "definitions"),
];

/// Returns the reason why a schema cannot be converted to a structural one. Per-node validation also reports most of
/// these.
pub(super) fn conversion_error(schema: &Value) -> Option<String> {
    let is_used = |name: &str| match non_null(schema, name) {
        Some(Value::String(text)) => !text.is_empty(),
        Some(Value::Object(fields)) => !fields.is_empty() || name == "additionalItems",
        Some(_) => true,
        None => false,
    };
    if let Some((_, display_name)) = UNSUPPORTED_KEYWORDS.iter().find(|(name, _)| is_used(name)) {
        return Some(format!("OpenAPIV3Schema '{display_name}' is not supported"));
    }
    if !list(schema, "items").is_empty() {
        return Some("OpenAPIV3Schema 'items' must be a schema, but is an array".into());
    }

    let preserves = "x-kubernetes-preserve-unknown-fields";
    if field(schema, preserves) == &Value::Bool(false) {
        return Some(format!("internal error: '{preserves}' must be true or undefined"));
    }
    children(schema).into_iter().find_map(conversion_error)
}

fn children(schema: &Value) -> Vec<&Value> {
    let mut schemas: Vec<&Value> = entries(schema, "properties").map(|(_, value)| value).collect();
    schemas.extend(["items", "not", "additionalProperties"].iter().filter_map(|name| non_null(schema, name)));
    schemas.extend(JUNCTORS.iter().flat_map(|name| list(schema, name)));
    schemas.retain(|child| child.is_object());
    schemas
}

/// Validates a root schema. Errors are sorted by message.
pub(super) fn check(schema: &Value, path: &Path, errors: &mut ErrorList) {
    let mut unsorted = ErrorList::new();
    check_schema(schema, Level::Root, path, &mut unsorted);
    check_completeness(schema, path, &mut unsorted);
    let mut unsorted: Vec<(String, FieldError)> =
        unsorted.into_iter().map(|error| (error.to_string(), error)).collect();
    unsorted.sort_by(|one, other| one.0.cmp(&other.0));
    errors.extend(unsorted.into_iter().map(|(_, error)| error));
}

fn check_schema(schema: &Value, level: Level, path: &Path, errors: &mut ErrorList) {
    if text(schema, "type") == "array" && !has(schema, "items") {
        errors.push(FieldError::required(&path.child("items"), "must be specified"));
    }
    if let Some(items) = non_null(schema, "items").filter(|items| items.is_object()) {
        check_schema(items, Level::Item, &path.child("items"), errors);
    }

    for (name, property) in entries(schema, "properties") {
        check_schema(property, Level::Field, &path.child("properties").key(name), errors);
    }

    if let Some(additional) = non_null(schema, "additionalProperties") {
        let field_path = path.child("additionalProperties");
        if level == Level::Root {
            errors.push(FieldError::forbidden(&field_path, "must not be used at the root"));
        }
        if additional.is_object() {
            check_schema(additional, Level::Field, &field_path, errors);
        }
    }

    let preserves = flag(schema, "x-kubernetes-preserve-unknown-fields");
    let embedded = flag(schema, "x-kubernetes-embedded-resource");
    let int_or_string = flag(schema, "x-kubernetes-int-or-string");
    for (name, set) in
        [("x-kubernetes-preserve-unknown-fields", preserves), ("x-kubernetes-embedded-resource", embedded)]
    {
        if int_or_string && set {
            let detail = "must be false if x-kubernetes-int-or-string is true";
            errors.push(FieldError::invalid(&path.child(name), true, detail));
        }
    }

    check_value_validations(schema, is_int_or_string(schema), has_int_or_string_in_all_of(schema), path, errors);
    if embedded && !preserves && entries(schema, "properties").next().is_none() {
        let detail =
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.push(FieldError::required(&path.child("properties"), detail));
    }

    check_type(schema, level, embedded, int_or_string || preserves, path, errors);
    if embedded && has(schema, "additionalProperties") {
        let detail = "must not be used if x-kubernetes-embedded-resource is set";
        errors.push(FieldError::forbidden(&path.child("additionalProperties"), detail));
    }

    if level == Level::Root || embedded {
        check_resource_meta(schema, level, path, errors);
    }
}

fn check_type(schema: &Value, level: Level, embedded: bool, may_omit_type: bool, path: &Path, errors: &mut ErrorList) {
    let (field_path, kind) = (path.child("type"), text(schema, "type"));
    if embedded && kind != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        errors.push(if kind.is_empty() {
            FieldError::required(&field_path, detail)
        } else {
            FieldError::invalid(&field_path, kind, detail)
        });
    } else if kind.is_empty() && !may_omit_type {
        let requirement = match level {
            Level::Root => "at the root",
            Level::Item => "for specified array items",
            Level::Field => "for specified object fields",
        };
        errors.push(FieldError::required(&field_path, format!("must not be empty {requirement}")));
    }

    if level == Level::Root && !kind.is_empty() && kind != "object" {
        errors.push(FieldError::invalid(&field_path, kind, "must be object at the root"));
    }
}

/// Restricts the schemas of a resource's `kind`, `apiVersion` and `metadata`.
fn check_resource_meta(schema: &Value, level: Level, path: &Path, errors: &mut ErrorList) {
    let properties = field(schema, "properties");
    let field_path = |name: &str| path.child("properties").key(name);
    for (name, expected) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let Some(property) = non_null(properties, name) else { continue };
        let kind = text(property, "type");
        if kind != expected {
            errors.push(FieldError::invalid(&field_path(name).child("type"), kind, format!("must be {expected}")));
        }
    }

    let Some(metadata) = non_null(properties, "metadata").filter(|_| level == Level::Root) else { return };
    let names = || entries(metadata, "properties").map(|(name, _)| name.as_str());
    let only_constrains_names = names().all(|name| matches!(name, "name" | "generateName"));
    let has_other_keywords = metadata.as_object().into_iter().flatten().any(|(name, value)| {
        let is_empty = value.is_null() || value == false || value == "" || value.as_array().is_some_and(Vec::is_empty);
        !matches!(name.as_str(), "type" | "default" | "properties") && !is_empty
    });
    if !only_constrains_names || has_other_keywords {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        errors.push(FieldError::forbidden(&field_path("metadata"), detail));
    }
}

/// Whether the schema has the int-or-string pattern `anyOf: [{type: integer}, {type: string}]`.
fn is_int_or_string(schema: &Value) -> bool {
    let only = |one: &Value, kind: &str| one.as_object().is_some_and(|one| one.len() == 1) && text(one, "type") == kind;
    matches!(list(schema, "anyOf"), [one, other] if only(one, "integer") && only(other, "string"))
}

/// Whether the first entry of `allOf` has the int-or-string pattern.
fn has_int_or_string_in_all_of(schema: &Value) -> bool {
    list(schema, "allOf").first().is_some_and(is_int_or_string)
}

/// Validates a schema's junctors and `pattern`.
fn check_value_validations(schema: &Value, skip_any: bool, skip_first: bool, path: &Path, errors: &mut ErrorList) {
    for name in JUNCTORS {
        if name == "anyOf" && skip_any {
            continue;
        }
        for (index, value) in list(schema, name).iter().enumerate() {
            let skip = name == "allOf" && index == 0 && skip_first;
            check_nested(value, skip, &path.child(name).index(index), errors);
        }
    }

    if let Some(value) = non_null(schema, "not") {
        check_nested(value, false, &path.child("not"), errors);
    }

    let pattern = text(schema, "pattern");
    if !pattern.is_empty()
        && let Err(detail) = apimachinery::re2::compile(pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {detail}");
        errors.push(FieldError::invalid(&path.child("pattern"), pattern, detail));
    }
}

fn check_nested(value: &Value, skip_any: bool, path: &Path, errors: &mut ErrorList) {
    check_value_validations(value, skip_any, false, path, errors);
    if let Some(items) = non_null(value, "items").filter(|items| items.is_object()) {
        check_nested(items, false, &path.child("items"), errors);
    }
    for (name, property) in entries(value, "properties") {
        check_nested(property, false, &path.child("properties").key(name), errors);
    }

    let mut reject = |name: &str, is_set: bool, requirement: &str| {
        if is_set {
            errors.push(FieldError::forbidden(&path.child(name), format!("must be {requirement} to be structural")));
        }
    };
    reject("type", !text(value, "type").is_empty(), "empty");

    let has_additional =
        non_null(value, "additionalProperties").is_some_and(|additional| additional != &Value::Bool(false));
    reject("additionalProperties", has_additional, "undefined");
    reject("default", has(value, "default"), "undefined");
    for name in ["title", "description"] {
        reject(name, !text(value, name).is_empty(), "empty");
    }

    for name in [
        "nullable",
        "x-kubernetes-preserve-unknown-fields",
        "x-kubernetes-embedded-resource",
        "x-kubernetes-int-or-string",
    ] {
        reject(name, flag(value, name), "false");
    }

    reject("x-kubernetes-list-map-keys", !list(value, "x-kubernetes-list-map-keys").is_empty(), "empty");
    for name in ["x-kubernetes-list-type", "x-kubernetes-map-type"] {
        reject(name, has(value, name), "undefined");
    }

    reject("x-kubernetes-validations", !list(value, "x-kubernetes-validations").is_empty(), "empty");
    if has(field(value, "properties"), "metadata") {
        let detail = "must not be specified in a nested context";
        errors.push(FieldError::forbidden(&path.child("properties").key("metadata"), detail));
    }
}

/// Every field that a junctor at the root refers to must also be defined outside the junctors.
fn check_completeness(schema: &Value, path: &Path, errors: &mut ErrorList) {
    for name in JUNCTORS {
        for (index, value) in list(schema, name).iter().enumerate() {
            check_defined(value, schema, path, &path.child(name).index(index), errors);
        }
    }
    if let Some(value) = non_null(schema, "not") {
        check_defined(value, schema, path, &path.child("not"), errors);
    }
}

fn check_defined(value: &Value, schema: &Value, path: &Path, source_path: &Path, errors: &mut ErrorList) {
    for name in JUNCTORS {
        for (index, inner) in list(value, name).iter().enumerate() {
            check_defined(inner, schema, path, &source_path.child(name).index(index), errors);
        }
    }

    if let Some(inner) = non_null(value, "not") {
        check_defined(inner, schema, path, &source_path.child("not"), errors);
    }

    let because = |source_path: &Path| format!("because it is defined in {source_path}");
    if let Some(items) = non_null(value, "items") {
        let source_path = source_path.child("items");
        match non_null(schema, "items") {
            Some(defined) => check_defined(items, defined, &path.child("items"), &source_path, errors),
            None => errors.push(FieldError::required(&path.child("items"), because(&source_path))),
        }
    }

    for (name, property) in entries(value, "properties") {
        let (field_path, source_path) = (path.child("properties").key(name), source_path.child("properties").key(name));
        match non_null(field(schema, "properties"), name) {
            Some(defined) => check_defined(property, defined, &field_path, &source_path, errors),
            None => errors.push(FieldError::required(&field_path, because(&source_path))),
        }
    }
}
