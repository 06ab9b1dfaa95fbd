//! Encodes an OpenAPI v2 document as protobuf (`openapi.v2.Document`), the only encoding in which kubectl and Helm
//! request it.
//!
//! Only the parts that clients read are encoded: definitions, and paths with their parameters and kinds. Extension
//! values must be YAML, so they are written as JSON, which is a subset.

use serde_json::{Map, Value};

use super::Section;
use crate::VERSION;

/// An `openapi.v2.Document` under construction.
#[derive(Default)]
pub(super) struct Document {
    paths: Message,
    definitions: Message,
}

impl Document {
    pub(super) fn add(&mut self, section: Section, name: &str, value: &Value) {
        match section {
            Section::Paths => self.paths.named(2, name, path_item(value)),
            Section::Definitions => self.definitions.named(1, name, schema(value)),
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let mut info = Message::default();
        info.bytes(1, b"Kubernetes");
        info.bytes(2, VERSION.as_bytes());

        let mut out = Message::default();
        out.bytes(1, b"2.0");
        out.message(2, info);
        out.message(8, self.paths);
        out.message(9, self.definitions);
        out.0
    }
}

/// The encoded bytes of a protobuf message under construction.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push((number as u8 & 0x7f) | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    fn bytes(&mut self, field: u64, bytes: &[u8]) {
        self.varint(field << 3 | 2);
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    fn message(&mut self, field: u64, message: Self) {
        self.bytes(field, &message.0);
    }

    fn string(&mut self, field: u64, string: &Value) {
        if let Some(string) = string.as_str().filter(|string| !string.is_empty()) {
            self.bytes(field, string.as_bytes());
        }
    }

    fn strings(&mut self, field: u64, strings: &Value) {
        for string in strings.as_array().into_iter().flatten() {
            self.string(field, string);
        }
    }

    fn flag(&mut self, field: u64, flag: &Value) {
        if *flag == true {
            self.varint(field << 3);
            self.varint(1);
        }
    }

    /// Writes a map entry (a `Named*` message with a name and a value).
    fn named(&mut self, field: u64, name: &str, value: Self) {
        let mut entry = Self::default();
        entry.bytes(1, name.as_bytes());
        entry.message(2, value);
        self.message(field, entry);
    }

    /// Writes an arbitrary value as an `Any` message holding YAML.
    fn any(&mut self, field: u64, value: &Value) {
        let mut any = Self::default();
        any.bytes(2, value.to_string().as_bytes());
        self.message(field, any);
    }

    fn extensions(&mut self, field: u64, object: &Value) {
        for (name, value) in fields(object).filter(|(name, _)| name.starts_with("x-")) {
            let mut any = Self::default();
            any.bytes(2, value.to_string().as_bytes());
            self.named(field, name, any);
        }
    }
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flat_map(Map::iter)
}

fn path_item(item: &Value) -> Message {
    let mut out = Message::default();
    for (field, method) in [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")] {
        if let Some(spec) = item.get(method) {
            out.message(field, operation(spec));
        }
    }
    for param in item["parameters"].as_array().into_iter().flatten() {
        out.message(9, parameter(param));
    }
    out
}

fn operation(spec: &Value) -> Message {
    let mut out = Message::default();
    out.strings(1, &spec["tags"]);
    out.string(3, &spec["description"]);
    out.string(5, &spec["operationId"]);
    for param in spec["parameters"].as_array().into_iter().flatten() {
        out.message(8, parameter(param));
    }
    out.extensions(13, spec);
    out
}

fn parameter(param: &Value) -> Message {
    let (mut out, mut item) = (Message::default(), Message::default());
    if param["in"] == "body" {
        let mut body = Message::default();
        body.string(2, &param["name"]);
        body.string(3, &param["in"]);
        body.flag(4, &param["required"]);
        body.message(5, schema(&param["schema"]));
        out.message(1, body);
    } else {
        // Path parameters lack `allow_empty_value`, so their `type` has a lower field number.
        let (variant, kind) = if param["in"] == "path" { (4, 5) } else { (3, 6) };
        let mut sub = Message::default();
        sub.flag(1, &param["required"]);
        sub.string(2, &param["in"]);
        sub.string(4, &param["name"]);
        sub.string(kind, &param["type"]);
        let mut other = Message::default();
        other.message(variant, sub);
        out.message(2, other);
    }

    item.message(1, out);
    item
}

fn schema(definition: &Value) -> Message {
    let mut out = Message::default();
    out.string(1, &definition["$ref"]);
    out.string(2, &definition["format"]);
    out.string(4, &definition["description"]);
    if let Some(default) = definition.get("default") {
        out.any(5, default);
    }

    out.string(13, &definition["pattern"]);
    out.strings(19, &definition["required"]);
    for allowed in definition["enum"].as_array().into_iter().flatten() {
        out.any(20, allowed);
    }

    if let Some(values) = definition.get("additionalProperties") {
        let mut item = Message::default();
        match values {
            Value::Bool(_) => item.flag(2, values),
            values => item.message(1, schema(values)),
        }
        out.message(21, item);
    }

    if definition["type"].is_string() {
        let mut kind = Message::default();
        kind.string(1, &definition["type"]);
        out.message(22, kind);
    }

    if let Some(items) = definition.get("items") {
        let mut item = Message::default();
        item.message(1, schema(items));
        out.message(23, item);
    }

    if definition["properties"].is_object() {
        let mut properties = Message::default();
        for (name, property) in fields(&definition["properties"]) {
            properties.named(1, name, schema(property));
        }
        out.message(25, properties);
    }

    out.extensions(31, definition);
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Splits a message into field numbers and payloads. A varint field yields its value as one byte.
    fn read(mut bytes: &[u8]) -> Vec<(u64, Vec<u8>)> {
        fn varint(bytes: &mut &[u8]) -> u64 {
            let mut number = 0;
            for shift in (0..).step_by(7) {
                let byte = bytes[0];
                *bytes = &bytes[1..];
                number |= u64::from(byte & 0x7f) << shift;
                if byte < 0x80 {
                    break;
                }
            }
            number
        }

        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let key = varint(&mut bytes);
            let value = varint(&mut bytes);
            if key & 7 == 0 {
                fields.push((key >> 3, vec![u8::try_from(value).unwrap()]));
            } else {
                let (value, rest) = bytes.split_at(usize::try_from(value).unwrap());
                fields.push((key >> 3, value.to_vec()));
                bytes = rest;
            }
        }

        fields
    }

    fn get(bytes: &[u8], path: &[u64]) -> Vec<u8> {
        path.iter().fold(bytes.to_vec(), |bytes, number| {
            read(&bytes).into_iter().find(|(field, _)| field == number).expect("field is present").1
        })
    }

    #[test]
    fn kinds_and_parameters_use_the_expected_field_numbers() {
        let document = json!({
            "paths": {"/x": {"patch": {
                "x-kubernetes-group-version-kind": {"group": "", "version": "v1", "kind": "X"},
                "parameters": [{"name": "fieldValidation", "in": "query", "type": "string"}],
            }, "parameters": [{"name": "name", "in": "path", "type": "string", "required": true}]}},
            "definitions": {"v1.X": {"type": "object", "description": "d".repeat(200), "properties": {"a": {"$ref": "#/definitions/v1.Y"}}}},
        });
        let mut encoded = Document::default();
        encoded.add(Section::Paths, "/x", &document["paths"]["/x"]);
        encoded.add(Section::Definitions, "v1.X", &document["definitions"]["v1.X"]);
        let bytes = encoded.finish();
        assert_eq!(get(&bytes, &[2, 1]), b"Kubernetes");

        let item = get(&bytes, &[8, 2, 2]);
        assert_eq!(get(&item, &[8, 8, 1, 2, 3, 4]), b"fieldValidation");
        assert_eq!(get(&item, &[9, 1, 2, 4, 1]), [1]);
        assert_eq!(get(&item, &[8, 13, 2, 2]), br#"{"group":"","kind":"X","version":"v1"}"#);

        let definition = get(&bytes, &[9, 1, 2]);
        assert_eq!(get(&definition, &[22, 1]), b"object");
        assert_eq!(get(&definition, &[4]).len(), 200);
        assert_eq!(get(&definition, &[25, 1, 2, 1]), b"#/definitions/v1.Y");
    }
}
