//! Validation of a CRD's `openAPIV3Schema`.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    gotext,
    schema::custom::is_known_format,
};
use serde_json::Value;

use super::{
    defaults,
    expressions::{self, CelContext, CostBudget},
    structural,
};
use crate::{
    checks,
    json::{entries, field, flag, has, list, non_null, text},
};

const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];
/// Go names of the keywords allowed at the root when the status subresource is enabled. These keep their meaning when
/// only the status is validated.
const ALLOWED_AT_ROOT: &str = "[Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength Pattern MaxItems \
                       MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example XPreserveUnknownFields XValidations]";
/// Keywords forbidden at the root when the status subresource is enabled.
const FORBIDDEN_AT_ROOT: [&str; 19] = [
    "id",
    "$schema",
    "$ref",
    "default",
    "enum",
    "maxProperties",
    "minProperties",
    "allOf",
    "oneOf",
    "anyOf",
    "not",
    "additionalProperties",
    "patternProperties",
    "dependencies",
    "additionalItems",
    "definitions",
    "x-kubernetes-list-map-keys",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
];
/// Boolean keywords that must not be true at the root in that case.
const FLAGS_FORBIDDEN_AT_ROOT: [&str; 3] = ["nullable", "x-kubernetes-embedded-resource", "x-kubernetes-int-or-string"];

/// Validates a root schema. `has_status` is whether the status subresource is enabled.
pub(super) fn check(schema: &Value, has_status: bool, path: &Path, errors: &mut ErrorList) {
    let start = errors.len();
    if has_status {
        check_root(schema, path, errors);
    }
    if flag(schema, "nullable") {
        errors.push(FieldError::forbidden(&path.child("nullable"), "nullable cannot be true at the root"));
    }

    let conversion_error = structural::conversion_error(schema);
    let before = errors.len();
    if conversion_error.is_none() {
        structural::check(schema, path, errors);
        if errors.len() == before {
            defaults::check(schema, path, errors);
        }
    }

    let budget = CostBudget::default();
    let context = (conversion_error.is_none() && errors.len() == before).then(|| CelContext::root(schema, &budget));
    let mut collected = SchemaErrors::default();
    check_node(schema, Ancestry { is_root: true, ..Ancestry::default() }, context.as_ref(), path, &mut collected);
    errors.extend(collected.schema);
    errors.extend(collected.rules);

    if errors.len() == start
        && let Some(detail) = conversion_error
    {
        errors.push(FieldError::invalid(path, "", detail));
    }
    budget.check(path, errors);
}

fn check_root(schema: &Value, path: &Path, errors: &mut ErrorList) {
    let kind = text(schema, "type");
    if !kind.is_empty() && kind != "object" {
        let detail =
            "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
        errors.push(FieldError::invalid(&path.child("type"), kind, detail));
    } else if FORBIDDEN_AT_ROOT.iter().any(|name| has(schema, name))
        || FLAGS_FORBIDDEN_AT_ROOT.iter().any(|name| flag(schema, name))
    {
        let detail = format!(
            "only {ALLOWED_AT_ROOT} fields are allowed at the root of the schema if the status subresource is enabled"
        );
        errors.push(FieldError::invalid(path, schema.clone(), detail));
    }
}

/// Errors by category. CEL rules are compiled only for valid schemas, and their errors are reported last.
#[derive(Default)]
struct SchemaErrors {
    schema: ErrorList,
    rules: ErrorList,
}

/// Constraints that a schema inherits from its ancestors.
#[derive(Clone, Copy, Default)]
struct Ancestry<'a> {
    /// Whether this is the root schema.
    is_root: bool,
    /// The reason why defaults are forbidden here, if they are.
    no_default: Option<&'a str>,
    /// Whether the schema is within the `metadata`, `kind` or `apiVersion` of a resource.
    in_resource_meta: bool,
    /// The outermost enclosing list whose items cannot be correlated with their old values.
    uncorrelated: Option<&'a Path>,
}

fn check_node(
    schema: &Value,
    ancestry: Ancestry<'_>,
    context: Option<&CelContext<'_>>,
    path: &Path,
    collected: &mut SchemaErrors,
) {
    let before = collected.schema.len();
    let is_root = ancestry.is_root;
    let ancestry = Ancestry { is_root: false, ..ancestry };
    check_fields(schema, ancestry, path, &mut collected.schema);

    if let Some(additional) = non_null(schema, "additionalProperties") {
        let field_path = path.child("additionalProperties");
        if entries(schema, "properties").next().is_some() && additional != &Value::Bool(true) {
            let detail = "additionalProperties and properties are mutual exclusive";
            collected.schema.push(FieldError::forbidden(&field_path, detail));
        }

        if additional.is_object() {
            let detail = "inside additionalProperties applying to object metadata";
            let no_default = if ancestry.in_resource_meta { Some(detail) } else { ancestry.no_default };
            check_node(
                additional,
                Ancestry { no_default, ..ancestry },
                context.map(CelContext::element).as_ref(),
                &field_path,
                collected,
            );
        }
    }

    let embedded = flag(schema, "x-kubernetes-embedded-resource");
    for (name, property) in entries(schema, "properties") {
        let is_resource_meta = matches!(name.as_str(), "metadata" | "kind" | "apiVersion") && (is_root || embedded);
        let detail = format!("in top-level {name}");
        let child = Ancestry {
            no_default: if is_resource_meta && is_root { Some(&detail) } else { ancestry.no_default },
            in_resource_meta: is_resource_meta || ancestry.in_resource_meta,
            ..ancestry
        };
        let context = context.map(|context| context.field(name));
        check_node(property, child, context.as_ref(), &path.child("properties").key(name), collected);
    }

    if let Some(not) = non_null(schema, "not") {
        check_node(not, ancestry, None, &path.child("not"), collected);
    }

    for name in ["allOf", "oneOf", "anyOf"] {
        for (index, value) in list(schema, name).iter().enumerate() {
            check_node(value, ancestry, None, &path.child(name).index(index), collected);
        }
    }

    for (name, definition) in entries(schema, "definitions") {
        check_node(definition, ancestry, None, &path.child("definitions").key(name), collected);
    }

    let is_keyed = text(schema, "x-kubernetes-list-type") == "map";
    let uncorrelated = ancestry.uncorrelated.or((!is_keyed).then_some(path));
    let child = Ancestry { uncorrelated, ..ancestry };
    match non_null(schema, "items") {
        Some(Value::Array(all)) => {
            for (index, items) in all.iter().enumerate() {
                check_node(items, child, None, &path.child("items").index(index), collected);
            }
        }
        Some(items) => {
            check_node(items, child, context.map(CelContext::element).as_ref(), &path.child("items"), collected)
        }
        None => {}
    }

    check_extensions(schema, path, &mut collected.schema);
    check_lists(schema, path, &mut collected.schema);
    expressions::check_rule_fields(schema, path, &mut collected.schema);
    if let Some(context) = context.filter(|_| collected.schema.len() == before) {
        expressions::check(schema, context, ancestry.uncorrelated, path, &mut collected.rules);
    }
}

fn check_fields(schema: &Value, ancestry: Ancestry<'_>, path: &Path, errors: &mut ErrorList) {
    let kind = text(schema, "type");
    if !kind.is_empty() {
        checks::one_of(errors, &path.child("type"), kind, TYPES);
    }

    let mut reject = |name: &str, is_set: bool, detail: &str| {
        if is_set {
            errors.push(FieldError::forbidden(&path.child(name), detail));
        }
    };
    if let Some(detail) = ancestry.no_default {
        reject("default", has(schema, "default"), &format!("must not be set {detail}"));
    }

    reject("id", !text(schema, "id").is_empty(), "id is not supported");
    reject("additionalItems", has(schema, "additionalItems"), "additionalItems is not supported");
    for name in ["patternProperties", "definitions"] {
        reject(name, entries(schema, name).next().is_some(), &format!("{name} is not supported"));
    }

    reject("dependencies", has(schema, "dependencies"), "dependencies is not supported");
    reject("$ref", has(schema, "$ref"), "$ref is not supported");
    reject("type", kind == "null", "type cannot be set to null, use nullable as an alternative");
    let is_list = !list(schema, "items").is_empty();
    reject("items", is_list, "items must be a schema object and not an array");
    let embedded = "x-kubernetes-embedded-resource";
    reject(embedded, ancestry.in_resource_meta && flag(schema, embedded), "must not be used inside of resource meta");
    let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
    reject("uniqueItems", flag(schema, "uniqueItems"), detail);
}

fn check_extensions(schema: &Value, path: &Path, errors: &mut ErrorList) {
    let name = "x-kubernetes-preserve-unknown-fields";
    if field(schema, name) == &Value::Bool(false) {
        errors.push(FieldError::invalid(&path.child(name), false, "must be true or undefined"));
    }

    let constraints: [(&str, &str, &[&str]); 2] = [
        ("x-kubernetes-map-type", "object", &["atomic", "granular"]),
        ("x-kubernetes-list-type", "array", &["atomic", "set", "map"]),
    ];

    for (name, kind, supported) in constraints {
        if !has(schema, name) {
            continue;
        }

        let (field_path, actual) = (path.child("type"), text(schema, "type"));
        let detail = format!("must be {kind} if {name} is specified");
        if actual.is_empty() {
            errors.push(FieldError::required(&field_path, detail));
        } else if actual != kind {
            errors.push(FieldError::invalid(&field_path, actual, detail));
        } else if text(schema, name) == "set" {
            check_set(field(schema, "items"), &path.child("items"), errors);
        }
        checks::one_of(errors, &path.child(name), text(schema, name), supported);
    }
}

/// Items of a set must be atomic.
fn check_set(items: &Value, path: &Path, errors: &mut ErrorList) {
    let (name, must_be_atomic) = match text(items, "type") {
        "array" => ("x-kubernetes-list-type", has(items, "x-kubernetes-list-type")),
        "object" => ("x-kubernetes-map-type", true),
        _ => return,
    };
    if must_be_atomic && text(items, name) != "atomic" {
        let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
        // Kubernetes quotes the list type here even when the error is about the map type.
        errors.push(FieldError::invalid(&path.child(name), field(items, "x-kubernetes-list-type").clone(), detail));
    }
}

fn check_lists(schema: &Value, path: &Path, errors: &mut ErrorList) {
    let (type_path, keys_path) = (path.child("x-kubernetes-list-type"), path.child("x-kubernetes-list-map-keys"));
    let keys: Vec<&str> = list(schema, "x-kubernetes-list-map-keys").iter().filter_map(Value::as_str).collect();
    let kind = text(schema, "x-kubernetes-list-type");
    if !keys.is_empty() && kind != "map" {
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.push(if has(schema, "x-kubernetes-list-type") {
            FieldError::invalid(&type_path, kind, detail)
        } else {
            FieldError::required(&type_path, detail)
        });
    }

    let items = non_null(schema, "items");
    if kind == "map" {
        if keys.is_empty() {
            let detail = "must not be empty if x-kubernetes-list-type is map";
            errors.push(FieldError::required(&keys_path, detail));
        }
        match items {
            None => {
                let detail = "must have a schema if x-kubernetes-list-type is map";
                errors.push(FieldError::required(&path.child("items"), detail));
            }
            Some(items) => check_keys(items, &keys, path, errors),
        }
    }

    let Some(items) = items.filter(|_| matches!(kind, "map" | "set")) else { return };
    let field_path = path.child("items");
    if flag(items, "nullable") {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {kind}");
        errors.push(FieldError::forbidden(&field_path.child("nullable"), detail));
    }

    if kind == "map" {
        check_key_values(items, &keys, &field_path, errors);
    }
}

fn check_keys(items: &Value, keys: &[&str], path: &Path, errors: &mut ErrorList) {
    let (field_path, items_path) = (path.child("x-kubernetes-list-map-keys"), path.child("items"));
    let kind = text(items, "type");
    if kind != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        errors.push(FieldError::invalid(&items_path.child("type"), kind, detail));
        return;
    }

    let mut seen = HashSet::new();
    for key in keys {
        match non_null(field(items, "properties"), key) {
            Some(property) if matches!(text(property, "type"), "array" | "object") => {
                let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
                let field_path = items_path.child("properties").key(key).child("type");
                errors.push(FieldError::invalid(&field_path, kind, detail));
            }
            Some(_) => {}
            None => errors.push(FieldError::invalid(
                &field_path,
                keys.to_vec(),
                "entries must all be names of item properties",
            )),
        }

        if !seen.insert(*key) {
            errors.push(FieldError::invalid(&field_path, keys.to_vec(), "must not contain duplicate entries"));
        }
    }
}

/// Each map key must be required or defaulted, and not nullable.
fn check_key_values(items: &Value, keys: &[&str], path: &Path, errors: &mut ErrorList) {
    let required: HashSet<&str> = list(items, "required").iter().filter_map(Value::as_str).collect();
    for key in keys {
        let Some(property) = non_null(field(items, "properties"), key) else { continue };
        let field_path = path.child("properties").key(key);
        let is_key = "this property is in x-kubernetes-list-map-keys, so it";
        if !required.contains(key) && !has(property, "default") {
            let detail = format!("{is_key} must have a default or be a required property");
            errors.push(FieldError::required(&field_path.child("default"), detail));
        }
        if flag(property, "nullable") {
            errors.push(FieldError::forbidden(&field_path.child("nullable"), format!("{is_key} cannot be nullable")));
        }
    }
}

/// Collects the formats that are not defined for their schema's type. They are accepted and ignored.
pub(super) fn unknown_formats<'s>(schema: &'s Value, formats: &mut Vec<&'s str>) {
    let format = text(schema, "format");
    if !format.is_empty() && !is_known_format(text(schema, "type"), format) {
        formats.push(format);
    }
    let children = ["items", "not", "additionalProperties"].iter().filter_map(|name| non_null(schema, name));
    let lists = ["allOf", "anyOf", "oneOf"].iter().flat_map(|name| list(schema, name));
    children.chain(lists).for_each(|child| unknown_formats(child, formats));
    entries(schema, "properties").for_each(|(_, property)| unknown_formats(property, formats));
}

/// Returns the warning for an unrecognized format.
pub(super) fn unknown_format_warning(format: &str) -> String {
    format!("unrecognized format {}", gotext::quote(format))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors_for(schema: Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&schema, false, &Path::new("s"), &mut errors);
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn schema_must_be_structural() {
        let field = |schema: Value| errors_for(json!({"type": "object", "properties": {"a": schema}}));
        assert!(field(json!({"type": "string", "allOf": [{"pattern": "x"}]})).is_empty());
        assert!(
            field(json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}))
                .is_empty()
        );

        assert_eq!(field(json!({})), ["s.properties[a].type: Required value"]);
        assert_eq!(
            field(json!({"type": "string", "anyOf": [{"type": "string"}]})),
            ["s.properties[a].anyOf[0].type: Forbidden"]
        );
        assert_eq!(
            errors_for(json!({"type": "object", "oneOf": [{"properties": {"b": {}}}]})),
            ["s.properties[b]: Required value"]
        );

        assert_eq!(errors_for(json!({"type": "string"})), ["s.type: Invalid value"]);
        assert_eq!(errors_for(json!({"type": "object", "$ref": "x"})), ["s.$ref: Forbidden"]);
        assert_eq!(field(json!({"type": "array"})), ["s.properties[a].items: Required value"]);
        assert_eq!(
            errors_for(json!({"type": "object", "properties": {"metadata": {"type": "object", "default": {}}}})),
            ["s.properties[metadata].default: Forbidden"]
        );

        let with_additional = json!({"type": "object", "properties": {"b": {"type": "string"}}, "additionalProperties": {"type": "string"}});
        assert_eq!(field(with_additional), ["s.properties[a].additionalProperties: Forbidden"]);
    }

    #[test]
    fn list_map_keys_must_be_required_item_properties() {
        let keyed = |items: Value| {
            let list = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": items});
            errors_for(json!({"type": "object", "properties": {"l": list}}))
        };
        let item = json!({"type": "object", "required": ["k"], "properties": {"k": {"type": "string"}}});
        assert!(keyed(item).is_empty());
        assert_eq!(keyed(json!({"type": "object", "properties": {"k": {"type": "string"}}})).len(), 1);
        assert_eq!(keyed(json!({"type": "object"})).len(), 1);
    }

    #[test]
    fn validation_rules_must_compile_to_bool() {
        let rule = |rule: Value| {
            errors_for(
                json!({"type": "object", "properties": {"a": {"type": "integer"}}, "x-kubernetes-validations": [rule]}),
            )
        };
        assert!(rule(json!({"rule": "self.a > 1", "messageExpression": "'no'", "fieldPath": ".a"})).is_empty());
        assert_eq!(rule(json!({"rule": "self.a >"})), ["s.x-kubernetes-validations[0].rule: Invalid value"]);
        assert_eq!(rule(json!({"rule": "1"})), ["s.x-kubernetes-validations[0].rule: Invalid value"]);
        assert_eq!(
            rule(json!({"rule": "true", "fieldPath": ".b"})),
            ["s.x-kubernetes-validations[0].fieldPath: Invalid value"]
        );

        assert_eq!(
            rule(json!({"rule": "true", "optionalOldSelf": true})),
            ["s.x-kubernetes-validations[0].optionalOldSelf: Invalid value"]
        );
    }

    #[test]
    fn transition_rules_require_correlatable_list_items() {
        let list = |extensions: Value| {
            let mut list = json!({"type": "array", "maxItems": 9, "items": {
                "type": "object", "required": ["k"], "properties": {"k": {"type": "string", "maxLength": 9}},
                "x-kubernetes-validations": [{"rule": "self.k == oldSelf.k"}]}});
            list.as_object_mut().unwrap().extend(extensions.as_object().unwrap().clone());
            errors_for(json!({"type": "object", "properties": {"l": list}}))
        };
        assert!(list(json!({"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]})).is_empty());
        assert_eq!(list(json!({})), ["s.properties[l].items.x-kubernetes-validations[0].rule: Invalid value"]);
    }
}
