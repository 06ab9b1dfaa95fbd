//! Compiles a CRD's `openAPIV3Schema` into a [`Schema`].

use std::sync::Arc;

use serde_json::{Map, Value};

use super::{Rules, format::is_known_format};
use crate::{
    json::str_field,
    re2,
    schema::{Field, Kind, Merge, Patch, Schema, Struct, StructRef, builtin},
};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// The fields that every resource has, whether or not its CRD declares them.
const META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Compiles the schema of a custom resource. `preserves_unknown` is the CRD's `spec.preserveUnknownFields`.
pub fn compile(definition: &Value, preserves_unknown: bool) -> Schema {
    let mut schema = compile_node(definition);
    if let Some(rules) = schema.rules.as_mut().and_then(Arc::get_mut) {
        rules.meta_schemas = meta_schemas(definition);
    }

    if let Kind::Struct(StructRef::Custom(structure)) = &schema.kind {
        let mut root = Struct {
            name: "".into(),
            go: "".into(),
            fields: structure.fields.clone(),
            rest: structure.rest.clone(),
            atomic: false,
            preserves_unknown: structure.preserves_unknown || preserves_unknown,
        };
        add_meta_fields(&mut root);
        schema.kind = Kind::Struct(StructRef::Custom(Arc::new(root)));
    }

    schema
}

/// Compiles a subschema. `is_embedded` treats it as a resource with its own `apiVersion`, `kind` and `metadata`.
pub fn compile_subschema(definition: &Value, is_embedded: bool) -> Schema {
    if !is_embedded {
        return compile_node(definition);
    }
    let mut schema = compile(definition, false);
    if let Some(rules) = schema.rules.as_mut().and_then(Arc::get_mut) {
        rules.is_embedded = true;
    }
    schema
}

/// Replaces `apiVersion`, `kind` and `metadata` in a struct with their standard definitions.
fn add_meta_fields(structure: &mut Struct) {
    structure.fields.retain(|field| !META_FIELDS.contains(&&*field.name));
    let string = || Schema::new(Kind::String, "string");
    let metadata = builtin::named(OBJECT_META).unwrap_or_else(string);
    for (name, schema) in [("apiVersion", string()), ("kind", string()), ("metadata", metadata)] {
        structure.fields.push(field(name, schema, false));
    }
}

/// Compiles the CRD's own constraints on `apiVersion`, `kind` and `metadata`, such as a maximum name length.
fn meta_schemas(definition: &Value) -> Vec<(String, Schema)> {
    let properties = definition.get("properties");
    let compile_field = |name: &str| Some((name.to_owned(), compile_node(properties?.get(name)?)));
    META_FIELDS.into_iter().filter_map(compile_field).collect()
}

fn field(name: &str, schema: Schema, required: bool) -> Field {
    let default = schema.rules.as_ref().and_then(|rules| rules.default.clone());
    Field {
        name: name.into(),
        schema,
        pointer: true,
        omit_empty: true,
        omit_zero: false,
        required,
        embedded_in: "".into(),
        patch: Patch::default(),
        default,
    }
}

fn compile_node(definition: &Value) -> Schema {
    let string = |name: &str| str_field(definition, name);
    let flag = |name: &str| definition.get(name).and_then(Value::as_bool).unwrap_or_default();
    let preserves_unknown = flag("x-kubernetes-preserve-unknown-fields");
    let rules = rules(definition);
    let kind = match string("type") {
        _ if flag("x-kubernetes-int-or-string") => Kind::IntOrString,
        "boolean" => Kind::Bool,
        "integer" => Kind::Int(64),
        "number" => Kind::Float,
        "string" => Kind::String,
        "array" => {
            let items = definition.get("items").map(compile_node);
            Kind::List(Arc::new(items.unwrap_or_else(|| Schema::new(Kind::Any, ""))))
        }
        // A schema without a type allows any value, but its declared properties are still tracked as fields.
        _ => structure(definition, &rules, preserves_unknown || string("type").is_empty()),
    };

    let merge = match (string("x-kubernetes-list-type"), string("x-kubernetes-map-type")) {
        ("set", _) => Merge::Set,
        ("map", _) => {
            let keys = definition.get("x-kubernetes-list-map-keys").and_then(Value::as_array);
            Merge::Keyed(keys.into_iter().flatten().filter_map(Value::as_str).map(Into::into).collect())
        }
        ("atomic", _) | (_, "atomic") => Merge::Atomic,
        _ => Merge::Default,
    };
    Schema { kind, go: "".into(), merge, rules: Some(Arc::new(rules)) }
}

fn structure(definition: &Value, rules: &Rules, preserves_unknown: bool) -> Kind {
    let empty = Map::new();
    let properties = definition.get("properties").and_then(Value::as_object).unwrap_or(&empty);
    let rest = match definition.get("additionalProperties") {
        Some(schema @ Value::Object(_)) => Some(Arc::new(compile_node(schema))),
        Some(Value::Bool(true)) => Some(Arc::new(Schema::new(Kind::Any, ""))),
        _ => None,
    };
    if let (Some(values), true, false) = (&rest, properties.is_empty(), preserves_unknown || rules.is_embedded) {
        return Kind::Map(values.clone());
    }

    let is_required = |name: &str| rules.required.iter().any(|required| required == name);
    let fields =
        properties.iter().map(|(name, definition)| field(name, compile_node(definition), is_required(name))).collect();
    let mut structure = Struct { name: "".into(), go: "".into(), fields, rest, atomic: false, preserves_unknown };
    if rules.is_embedded {
        add_meta_fields(&mut structure);
    }
    Kind::Struct(StructRef::Custom(Arc::new(structure)))
}

fn rules(definition: &Value) -> Rules {
    let string = |name: &str| definition.get(name).and_then(Value::as_str).filter(|string| !string.is_empty());
    let flag = |name: &str| definition.get(name).and_then(Value::as_bool).unwrap_or_default();
    let number = |name: &str| definition.get(name).and_then(Value::as_number).cloned();
    let size = |name: &str| definition.get(name)?.as_u64().and_then(|size| usize::try_from(size).ok());
    let schemas = |name: &str| {
        let list = definition.get(name).and_then(Value::as_array).into_iter().flatten();
        list.map(compile_node).collect::<Vec<_>>()
    };

    let types = match string("type") {
        _ if flag("x-kubernetes-int-or-string") => vec!["integer", "string"],
        Some("boolean") => vec!["boolean"],
        Some("integer") => vec!["integer"],
        Some("number") => vec!["number"],
        Some("string") => vec!["string"],
        Some("array") => vec!["array"],
        Some("object") => vec!["object"],
        _ => Vec::new(),
    };
    let kind = if let [kind] = types[..] { kind } else { "" };
    let required = definition.get("required").and_then(Value::as_array).into_iter().flatten();
    Rules {
        types,
        nullable: flag("nullable"),
        default: definition.get("default").filter(|default| !default.is_null()).cloned(),
        is_embedded: flag("x-kubernetes-embedded-resource"),
        meta_schemas: if flag("x-kubernetes-embedded-resource") { meta_schemas(definition) } else { Vec::new() },
        allowed: definition.get("enum").and_then(Value::as_array).cloned(),
        format: string("format").filter(|format| is_known_format(kind, format)).map(str::to_owned),
        // An invalid pattern is ignored here. CRD validation rejects it.
        pattern: string("pattern").and_then(|pattern| Some((re2::compile(pattern).ok()?, pattern.to_owned()))),
        minimum: number("minimum").map(|bound| (bound, flag("exclusiveMinimum"))),
        maximum: number("maximum").map(|bound| (bound, flag("exclusiveMaximum"))),
        multiple_of: number("multipleOf"),
        min_length: size("minLength"),
        max_length: size("maxLength"),
        min_items: size("minItems"),
        max_items: size("maxItems"),
        min_properties: size("minProperties"),
        max_properties: size("maxProperties"),
        unique_items: flag("uniqueItems"),
        required: required.filter_map(Value::as_str).map(str::to_owned).collect(),
        all_of: schemas("allOf"),
        any_of: schemas("anyOf"),
        one_of: schemas("oneOf"),
        not: definition.get("not").filter(|not| not.is_object()).map(|not| Box::new(compile_node(not))),
    }
}
