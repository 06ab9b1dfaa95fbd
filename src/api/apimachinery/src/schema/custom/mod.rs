//! Custom resource schemas: compiling them from a CRD, and pruning, defaulting and validating objects against them.

mod compile;
mod format;
mod validate;

use regex::Regex;
use serde_json::{Number, Value};

pub use self::{
    compile::{compile, compile_subschema},
    format::is_known_format,
    validate::{validate, validate_lists, validate_status, validate_subschema},
};
use super::{
    Kind, Schema, Tree, UnmarshalError,
    decode::{self, DecodeOutput},
};
use crate::budget::Size;

/// The OpenAPI constraints and default of one node in a CRD schema.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    /// The allowed JSON types. Empty allows any.
    pub types: Vec<&'static str>,
    /// Whether `null` is allowed.
    pub nullable: bool,
    /// The value to use when the field is absent.
    pub default: Option<Value>,
    /// `x-kubernetes-embedded-resource`: the value has its own `apiVersion`, `kind` and `metadata`.
    pub is_embedded: bool,
    /// The CRD's constraints on `apiVersion`, `kind` and `metadata`. Set only on the root and on embedded resources.
    pub meta_schemas: Vec<(String, Schema)>,
    /// The `enum` values.
    pub allowed: Option<Vec<Value>>,
    /// The `format`, such as `date-time` or `uuid`, if it is known for the type.
    pub format: Option<String>,
    /// The compiled `pattern` and its source.
    pub pattern: Option<(Regex, String)>,
    /// The lower bound of a number, and whether it is exclusive.
    pub minimum: Option<(Number, bool)>,
    /// The upper bound of a number, and whether it is exclusive.
    pub maximum: Option<(Number, bool)>,
    /// A number must be a multiple of this.
    pub multiple_of: Option<Number>,
    /// The minimum length of a string, in characters.
    pub min_length: Option<usize>,
    /// The maximum length of a string, in characters.
    pub max_length: Option<usize>,
    /// The minimum number of items in an array.
    pub min_items: Option<usize>,
    /// The maximum number of items in an array.
    pub max_items: Option<usize>,
    /// The minimum number of properties in an object.
    pub min_properties: Option<usize>,
    /// The maximum number of properties in an object.
    pub max_properties: Option<usize>,
    /// Whether the items of an array must be distinct.
    pub unique_items: bool,
    /// The properties that must be present.
    pub required: Vec<String>,
    /// The value must satisfy all of these schemas.
    pub all_of: Vec<Schema>,
    /// The value must satisfy at least one of these schemas.
    pub any_of: Vec<Schema>,
    /// The value must satisfy exactly one of these schemas.
    pub one_of: Vec<Schema>,
    /// The value must not satisfy this schema.
    pub not: Option<Box<Schema>>,
}

/// Decodes a custom resource. Prunes and reports unknown fields, reports duplicate fields, canonicalizes the metadata,
/// and drops `null` from fields that are neither nullable nor defaulted.
///
/// # Errors
/// Fails, with the message of Go's decoder, if a metadata field has the wrong type.
pub fn decode(schema: &Schema, tree: Tree) -> Result<DecodeOutput, UnmarshalError> {
    let mut problems = decode::duplicates(&tree);
    let mut value = Value::from(tree);
    let mut unknown = prune(schema, &mut value);
    unknown.sort();
    problems.extend(unknown);
    drop_nulls(schema, &mut value);
    if let (Some(metadata), Some(meta)) = (value.get_mut("metadata"), schema.field("metadata")) {
        let decoded = decode::decode(meta, metadata.take().into())?;
        *metadata = decoded.value;
    }
    Ok(DecodeOutput { value, problems })
}

/// Drops unknown fields and disallowed nulls, without reporting them.
pub fn conform(schema: &Schema, value: &mut Value) {
    prune(schema, value);
    drop_nulls(schema, value);
}

/// Drops `null` from non-nullable fields, unless the field has a default that will replace it.
fn drop_nulls(schema: &Schema, value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|name, value| {
            let Some(child) = schema.field(name) else { return true };
            let rejects_null = |rules: &Rules| !rules.nullable && rules.default.is_none();
            if value.is_null() && child.rules.as_deref().is_some_and(rejects_null) {
                return false;
            }
            drop_nulls(child, value);
            true
        }),
        Value::Array(items) => {
            if let Some(child) = schema.items() {
                items.iter_mut().for_each(|item| drop_nulls(child, item));
            }
        }
        _ => {}
    }
}

/// Drops the fields that the schema does not declare, and returns a strict decoding error for each.
pub fn prune(schema: &Schema, value: &mut Value) -> Vec<String> {
    let mut problems = Vec::new();
    prune_at(schema, value, &mut String::new(), &mut problems);
    problems
}

fn prune_at(schema: &Schema, value: &mut Value, path: &mut String, problems: &mut Vec<String>) {
    let length = path.len();
    match (&schema.kind, value) {
        (Kind::List(items), Value::Array(list)) => {
            for (index, item) in list.iter_mut().enumerate() {
                path.push_str(&format!("[{index}]"));
                prune_at(items, item, path, problems);
                path.truncate(length);
            }
        }
        (Kind::Map(_) | Kind::Struct(_), Value::Object(fields)) => {
            let preserves = matches!(&schema.kind, Kind::Struct(structure) if structure.preserves_unknown);
            fields.retain(|name, value| {
                if length > 0 {
                    path.push('.');
                }

                path.push_str(name);
                let known = schema.field(name);
                match known {
                    Some(child) => prune_at(child, value, path, problems),
                    None if preserves => {}
                    None => decode::report_path("unknown", path, problems),
                }

                path.truncate(length);
                known.is_some() || preserves
            });
        }
        _ => {}
    }
}

/// Applies defaults to absent fields and to non-nullable fields that are `null`.
///
/// Returns `false`, having stopped early, if the defaults alone exceed the size limit of an object.
pub fn fill_defaults(schema: &Schema, value: &mut Value) -> bool {
    fill(schema, value, &mut Size::default()).is_some()
}

fn fill(schema: &Schema, value: &mut Value, added: &mut Size) -> Option<()> {
    match (&schema.kind, value) {
        (Kind::List(items), Value::Array(list)) => list.iter_mut().try_for_each(|item| fill(items, item, added)),
        (Kind::Map(values), Value::Object(fields)) => {
            fields.values_mut().try_for_each(|value| fill_field(values, value, added))
        }
        (Kind::Struct(structure), Value::Object(fields)) => {
            for field in &structure.fields {
                let Some(default) = field.schema.rules.as_ref().and_then(|rules| rules.default.as_ref()) else {
                    continue;
                };
                if !fields.contains_key(&*field.name) {
                    added.text_bytes += field.name.len();
                    fields.insert(field.name.to_string(), copy_default(default, added)?);
                }
            }

            let mut declared = fields.iter_mut().filter_map(|(name, value)| Some((schema.field(name)?, value)));
            declared.try_for_each(|(child, value)| fill_field(child, value, added))
        }
        _ => Some(()),
    }
}

fn fill_field(schema: &Schema, value: &mut Value, added: &mut Size) -> Option<()> {
    if value.is_null()
        && let Some(rules) = schema.rules.as_ref().filter(|rules| !rules.nullable)
        && let Some(default) = &rules.default
    {
        *value = copy_default(default, added)?;
    }
    fill(schema, value, added)
}

fn copy_default(default: &Value, added: &mut Size) -> Option<Value> {
    added.add(default);
    added.fits_object().then(|| default.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaulting_stops_at_the_size_limit_of_an_object() {
        let item =
            json!({"type": "object", "properties": {"text": {"type": "string", "default": "x".repeat(100_000)}}});
        let schema = compile_subschema(&json!({"type": "array", "items": item}), false);
        assert!(fill_defaults(&schema, &mut json!(vec![json!({}); 30])));

        let mut large = json!(vec![json!({}); 30_000]);
        assert!(!fill_defaults(&schema, &mut large));
        assert!(Size::of(&large).text_bytes < 4 << 20);
    }

    fn widget() -> Schema {
        compile(
            &json!({"type": "object", "properties": {
                "spec": {"type": "object", "required": ["size"], "properties": {
                    "size": {"type": "integer", "minimum": 1, "maximum": 10},
                    "color": {"type": "string", "enum": ["red", "blue"], "default": "red"},
                    "name": {"type": "string", "maxLength": 5, "pattern": "^[a-z]+$"},
                    "tags": {"type": "array", "maxItems": 3, "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
                    "parts": {
                        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                        "items": {"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}, "v": {"type": "integer", "default": 7}}},
                    },
                    "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                    "either": {"x-kubernetes-int-or-string": true},
                    "maybe": {"type": "string", "nullable": true},
                    "when": {"type": "string", "format": "date-time"},
                    "labels": {"type": "object", "additionalProperties": {"type": "string"}},
                    "template": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
                }},
            }}),
            false,
        )
    }

    fn error_messages(schema: &Schema, object: &Value, old: Option<&Value>) -> Vec<String> {
        let errors = validate(schema, object, old).into_iter().chain(validate_lists(schema, object));
        errors.map(|error| error.to_string()).collect()
    }

    fn object(spec: Value) -> Value {
        json!({"apiVersion": "example.test/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": spec})
    }

    #[test]
    fn prunes_unknown_fields_and_applies_defaults() {
        let text = object(json!({"size": 2, "free": {"any": [1]}, "parts": [{"name": "a", "x": 1}], "typo": 1, "color": null, "maybe": null})).to_string();
        let decoded = decode(&widget(), serde_json::from_str(&text).unwrap()).unwrap();
        assert_eq!(decoded.problems, [r#"unknown field "spec.parts[0].x""#, r#"unknown field "spec.typo""#]);
        let mut value = decoded.value;
        fill_defaults(&widget(), &mut value);
        let expected =
            json!({"size": 2, "free": {"any": [1]}, "parts": [{"name": "a", "v": 7}], "color": "red", "maybe": null});
        assert_eq!(value["spec"], expected);
    }

    #[test]
    fn invalid_values_have_upstream_messages() {
        for (spec, expected) in [
            (json!({}), "spec.size: Required value"),
            (json!({"size": 0}), "spec.size: Invalid value: 0: spec.size in body should be greater than or equal to 1"),
            (json!({"size": 11}), "spec.size: Invalid value: 11: spec.size in body should be less than or equal to 10"),
            (
                json!({"size": "two"}),
                "spec.size: Invalid value: \"string\": spec.size in body must be of type integer: \"string\"",
            ),
            (
                json!({"size": 2, "color": "green"}),
                "spec.color: Unsupported value: \"green\": supported values: \"red\", \"blue\"",
            ),
            (
                json!({"size": 2, "name": "UPPER"}),
                "spec.name: Invalid value: \"UPPER\": spec.name in body should match '^[a-z]+$'",
            ),
            (json!({"size": 2, "name": "abcdef"}), "spec.name: Too long: may not be more than 5 bytes"),
            (json!({"size": 2, "tags": ["a", "b", "c", "d"]}), "spec.tags: Too many: 4: must have at most 3 items"),
            (json!({"size": 2, "tags": ["a", "a"]}), "spec.tags[1]: Duplicate value: \"a\""),
            (
                json!({"size": 2, "parts": [{"name": "a"}, {"name": "a", "v": 1}]}),
                "spec.parts[1]: Duplicate value: {\"name\":\"a\"}",
            ),
            (json!({"size": 2, "parts": [{"v": 1}]}), "spec.parts[0].name: Required value"),
            (
                json!({"size": 2, "either": true}),
                "spec.either: Invalid value: \"boolean\": spec.either in body must be of type integer,string: \"boolean\"",
            ),
            (
                json!({"size": 2, "when": "yesterday"}),
                "spec.when: Invalid value: \"yesterday\": spec.when in body must be of type date-time: \"yesterday\"",
            ),
            (
                json!({"size": null}),
                "spec.size: Invalid value: \"null\": spec.size in body must be of type integer: \"null\"",
            ),
            (
                json!({"size": 2, "labels": {"a": 1}}),
                "spec.labels.a: Invalid value: \"integer\": spec.labels.a in body must be of type string: \"integer\"",
            ),
        ] {
            assert_eq!(error_messages(&widget(), &object(spec.clone()), None), [expected], "{spec}");
        }

        let valid = json!({"size": 2, "either": "50%", "maybe": null, "when": "2024-05-06T07:08:09Z", "template": {"kind": "X", "any": 1}});
        assert!(error_messages(&widget(), &object(valid), None).is_empty());
    }

    #[test]
    fn unchanged_invalid_values_are_ratcheted() {
        let old = object(json!({"size": 11, "parts": [{"name": "a", "v": "x"}], "color": "green"}));
        let new = object(json!({"size": 11, "parts": [{"name": "b"}, {"name": "a", "v": "x"}], "color": "grey"}));
        assert_eq!(error_messages(&widget(), &new, None).len(), 3);
        assert_eq!(
            error_messages(&widget(), &new, Some(&old)),
            ["spec.color: Unsupported value: \"grey\": supported values: \"red\", \"blue\""]
        );
    }

    #[test]
    fn status_errors_name_fields_relative_to_status() {
        let schema = compile(
            &json!({"type": "object", "properties": {"status": {"type": "object", "properties": {"ready": {"type": "integer"}}}}}),
            false,
        );
        let errors = validate_status(&schema, &json!({"spec": 1, "status": {"ready": "no"}}), &json!({}));
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            messages,
            ["status.ready: Invalid value: \"string\": ready in body must be of type integer: \"string\""]
        );
    }

    #[test]
    fn crd_may_constrain_metadata_name() {
        let schema = compile(
            &json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"name": {"type": "string", "maxLength": 1}}}}}),
            false,
        );
        assert_eq!(
            error_messages(&schema, &json!({"metadata": {"name": "ab"}}), None),
            ["metadata.name: Too long: may not be more than 1 byte"]
        );
    }

    #[test]
    fn non_nullable_nulls_are_dropped() {
        let text = object(json!({"size": null, "maybe": null, "color": null})).to_string();
        let decoded = decode(&widget(), serde_json::from_str(&text).unwrap()).unwrap();
        assert_eq!(decoded.value["spec"], json!({"maybe": null, "color": null}));
    }

    #[test]
    fn one_of_counts_valid_alternatives() {
        let schema = compile(
            &json!({"type": "object", "properties": {"spec": {
                "type": "object",
                "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
                "oneOf": [{"required": ["a"]}, {"required": ["b"]}],
                "not": {"required": ["c"]},
            }}}),
            false,
        );
        let errors = |spec: Value| error_messages(&schema, &object(spec), None).join("; ");
        assert_eq!(errors(json!({"a": 1})), "");

        let one_of = "<nil>: Invalid value: \"\": \"spec\" must validate one and only one schema (oneOf).";
        assert_eq!(errors(json!({"a": 1, "b": 2})), format!("{one_of} Found 2 valid alternatives"));
        assert_eq!(errors(json!({})), format!("{one_of} Found none valid; spec.a: Required value"));
    }
}
