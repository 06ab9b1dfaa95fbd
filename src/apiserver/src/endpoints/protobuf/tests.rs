//! Tests of the encoder against the decoder, the schemas and kube-apiserver.

use apimachinery::schema::{Kind, Schema, Union, builtin};
use serde_json::{Map, Value, json};

use super::{decode, encode::encode, has_message, transcode_events};
use crate::resources::Table;

/// Builds a value in which every field is set. A struct is empty where it is nested in itself.
fn populated(schema: &Schema, enclosing: &[&str]) -> Value {
    match &schema.kind {
        Kind::Bool => true.into(),
        Kind::Int(_) => (-300).into(),
        Kind::Float => 1.5.into(),
        Kind::String => "ü".repeat(100).into(),
        Kind::Bytes => "AP8=".into(),
        Kind::Quantity => "500m".into(),
        Kind::IntOrString if enclosing.len().is_multiple_of(2) => "25%".into(),
        Kind::IntOrString => 0.into(),
        Kind::Time => "2026-01-02T03:04:05Z".into(),
        Kind::MicroTime => "1969-01-02T03:04:05.000006Z".into(),
        Kind::Any => json!({"a": [1, null]}),
        Kind::Union(Union::Bool) => json!({"additionalProperties": false}),
        Kind::Union(Union::Array) => json!([{"items": {"type": "string"}}]),
        Kind::Union(Union::Strings) => json!(["a", "b"]),
        Kind::List(items) => json!([populated(items, enclosing), populated(items, enclosing)]),
        Kind::Map(values) => json!({"key": populated(values, enclosing)}),
        Kind::Struct(structure) if enclosing.contains(&&*structure.name) => json!({}),
        Kind::Struct(structure) => {
            // Protobuf has the type only in the envelope.
            let is_kind = !builtin::kinds_of(structure).is_empty() || structure.short_name() == "DeleteOptions";
            let is_type_meta = |name: &str| matches!(name, "apiVersion" | "kind") && is_kind;
            let enclosing = [enclosing, &[&*structure.name]].concat();
            let fields = structure.fields.iter().filter(|field| !is_type_meta(&field.name));
            fields
                .map(|field| (field.name.to_string(), populated(&field.schema, &enclosing)))
                .collect::<Map<_, _>>()
                .into()
        }
    }
}

/// Appends the paths at which two values differ.
fn differences(actual: &Value, expected: &Value, path: &str, found: &mut Vec<String>) {
    match (actual, expected) {
        _ if actual == expected => {}
        (Value::Object(one), Value::Object(other)) => {
            for name in other.keys().chain(one.keys().filter(|name| !other.contains_key(*name))) {
                differences(&actual[name], &expected[name], &format!("{path}.{name}"), found);
            }
        }
        (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
            one.iter().zip(other).for_each(|(one, other)| differences(one, other, path, found));
        }
        _ => found.push(path.to_owned()),
    }
}

#[test]
fn every_field_of_every_built_in_kind_survives_a_round_trip() {
    let table = Table::builtin();
    let mut kinds = std::collections::BTreeSet::new();
    for group in table.groups() {
        for resource in table.versions(group).iter().flat_map(|version| table.resources(group, version)) {
            kinds.insert((group, resource.version.as_str(), resource.kind.as_str()));
            let subresources = resource.subresources.iter().filter(|sub| !sub.kind.ends_with("Options"));
            kinds.extend(subresources.map(|sub| (sub.group.as_str(), sub.version.as_str(), sub.kind.as_str())));
        }
    }

    let mut lost = Vec::new();
    for (group, version, kind) in kinds {
        let api_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
        assert!(has_message(&api_version, kind), "{api_version} {kind}");
        let mut object = populated(&builtin::of(group, version, kind).expect(kind), &[]);
        (object["apiVersion"], object["kind"]) = (api_version.into(), kind.into());

        let encoded = encode(object.to_string().as_bytes()).expect(kind);
        differences(&decode(&encoded).expect(kind), &object, kind, &mut lost);
    }
    lost.dedup();
    assert!(lost.is_empty(), "{lost:#?}");
}

/// The expected bytes are those of kube-apiserver 1.34, without the fields that hold a zero value.
#[test]
fn lists_and_watch_events_have_the_layout_of_kube_apiserver() {
    let list = br#"{"kind":"ConfigMapList","apiVersion":"v1","metadata":{"resourceVersion":"69"},"items":[{"data":{"a":""}}]}"#;
    let expected =
        b"k8s\0\x0a\x13\x0a\x02v1\x12\x0dConfigMapList\x12\x0f\x0a\x04\x12\x0269\x12\x07\x12\x05\x0a\x01a\x12\x00";
    assert_eq!(encode(list).unwrap(), expected);

    let event = br#"{"type":"ERROR","object":{"kind":"Status","apiVersion":"v1","code":410}}"#;
    let expected = b"\x0a\x05ERROR\x12\x19\x0a\x17k8s\0\x0a\x0c\x0a\x02v1\x12\x06Status\x12\x03\x30\x9a\x03";
    assert_eq!(transcode_events(event).collect::<Vec<_>>(), [expected.to_vec()]);
}

#[test]
fn mismatched_json_is_an_error() {
    for (object, message) in [
        (json!({"apiVersion": "v1", "kind": "Thing"}), "no message for kind \"Thing\""),
        (json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "%"}}), "\"data\" has the wrong type"),
        (json!({"apiVersion": "v1", "kind": "Pod", "spec": []}), "\"spec\" has the wrong type"),
    ] {
        let error = encode(object.to_string().as_bytes()).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");

        let event = json!({"type": "ADDED", "object": object}).to_string();
        assert!(transcode_events(event.as_bytes()).next().unwrap().starts_with(b"\x0a\x05ERROR"));
    }
}
