//! Decodes objects as Go's `encoding/json` does for the API types. Type mismatches fail with Go's messages, and unknown
//! fields are reported and dropped. The result is in kube-apiserver's canonical form, with empty fields omitted or
//! zero-filled as in Go.

use std::collections::HashSet;

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose::STANDARD},
};
use serde_json::{Map, Number, Value};

use super::{Field, Kind, Schema, Struct, Tree, Union, UnmarshalError, builtin, time};
use crate::{
    budget::{MESSAGES_MAX, abbreviate},
    quantity::Quantity,
};

/// Maximum length of the path in a strict decoding error.
const PATH_BYTES_MAX: usize = 1024;

/// A decoded object and its strict decoding errors.
#[derive(Debug, Clone, PartialEq)]
pub struct DecodeOutput {
    /// The object in canonical form.
    pub value: Value,
    /// One message for each unknown or duplicate field.
    pub problems: Vec<String>,
}

/// A canonical form of objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Form {
    /// As decoded from a request.
    #[default]
    Request,
    /// As read back from storage, which does not distinguish an empty list or map from an absent one.
    Stored,
}

/// Decodes an object into [`Form::Request`].
///
/// # Errors
/// Fails, with the message of Go's decoder, if a value has the wrong type or format.
pub fn decode(schema: &Schema, tree: Tree) -> Result<DecodeOutput, UnmarshalError> {
    decode_as(schema, tree, Form::Request)
}

/// Decodes an object into [`Form::Stored`].
///
/// # Errors
/// Fails as [`decode`] does.
pub fn decode_stored(schema: &Schema, tree: Tree) -> Result<Value, UnmarshalError> {
    decode_as(schema, tree, Form::Stored).map(|output| output.value)
}

pub(super) fn decode_as(schema: &Schema, tree: Tree, form: Form) -> Result<DecodeOutput, UnmarshalError> {
    let mut decoder = Decoder { form, ..Decoder::default() };
    let value = decoder.value(schema, tree).map_err(UnmarshalError)?;
    match decoder.saved_error {
        Some(error) => Err(UnmarshalError(error)),
        None => Ok(DecodeOutput { value: value.unwrap_or_else(|| zero(schema)), problems: decoder.problems }),
    }
}

/// Returns a strict decoding error for each duplicate field.
pub fn duplicates(tree: &Tree) -> Vec<String> {
    fn walk(decoder: &mut Decoder, tree: &Tree) {
        match tree {
            Tree::List(items) => {
                let length = decoder.path.len();
                for (index, item) in items.iter().enumerate() {
                    decoder.path.push_str(&format!("[{index}]"));
                    walk(decoder, item);
                    decoder.path.truncate(length);
                }
            }
            Tree::Map(fields) => {
                let mut seen = HashSet::new();
                for (name, value) in fields {
                    if !seen.insert(name) {
                        decoder.report_field("duplicate", name);
                    }
                    let length = decoder.enter(name);
                    walk(decoder, value);
                    decoder.path.truncate(length);
                }
            }
            _ => {}
        }
    }

    let mut decoder = Decoder::default();
    walk(&mut decoder, tree);
    decoder.problems
}

/// Adds the strict decoding error for an unknown or duplicate field, unless there are enough.
pub(super) fn report_path(what: &str, path: &str, problems: &mut Vec<String>) {
    if problems.len() >= MESSAGES_MAX {
        return;
    }

    let message = format!("{what} field {}", crate::gotext::quote(&abbreviate(path, PATH_BYTES_MAX)));
    if !problems.contains(&message) {
        problems.push(message);
    }
}

/// Returns the JSON of the schema's Go zero value. Go serializes non-pointer fields without `omitempty` even when they
/// are empty.
pub fn zero(schema: &Schema) -> Value {
    match &schema.kind {
        Kind::Bool => Value::Bool(false),
        Kind::Int(_) | Kind::Float | Kind::IntOrString => 0.into(),
        Kind::String | Kind::Bytes => "".into(),
        Kind::Quantity => "0".into(),
        Kind::Time | Kind::MicroTime | Kind::Any | Kind::Union(_) | Kind::List(_) | Kind::Map(_) => Value::Null,
        Kind::Struct(structure) => {
            let fields =
                structure.fields.iter().filter_map(|field| Some((field.name.to_string(), absent_value(field)?)));
            Value::Object(fields.collect())
        }
    }
}

/// Returns whether Go serializes the field even if it is absent.
pub(super) fn is_written_when_absent(field: &Field) -> bool {
    match &field.schema.kind {
        // `omitempty` never omits a Go struct.
        Kind::Struct(_) | Kind::Time | Kind::MicroTime | Kind::Quantity | Kind::IntOrString | Kind::Any
            if !field.pointer =>
        {
            !field.omit_zero
        }
        _ => !field.omit_empty,
    }
}

/// Returns the value that Go serializes for an absent field, or `None` if it omits the field.
pub(super) fn absent_value(field: &Field) -> Option<Value> {
    let is_nil = field.pointer || matches!(field.schema.kind, Kind::Bytes);
    is_written_when_absent(field).then(|| if is_nil { Value::Null } else { zero(&field.schema) })
}

/// Returns whether Go serializes a field that is set to `value` as that value, instead of as an absent field.
pub(super) fn is_serialized_as_is(field: &Field, value: &Value, form: Form) -> bool {
    let is_container = matches!(value, Value::Array(_) | Value::Object(_));
    if field.pointer || form == Form::Request && !field.omit_empty && is_container {
        return true;
    }

    let empty = match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => match &field.schema.kind {
            Kind::Map(_) => fields.is_empty(),
            Kind::Struct(_) => field.omit_zero && *value == zero(&field.schema),
            _ => false,
        },
    };
    !empty
}

/// Checks that a value converts to its Go type as in `FromUnstructured`, which kube-apiserver runs on the result of a
/// strategic merge patch.
///
/// # Errors
/// Returns Go's message for the first mismatch, in field declaration order.
pub fn check_conversion(schema: &Schema, value: &Value) -> Result<(), UnmarshalError> {
    check_value(schema, value).map_err(UnmarshalError)
}

fn check_value(schema: &Schema, value: &Value) -> Result<(), String> {
    let unrecognized = |kind: &str| Err(format!("unrecognized type: {kind}"));
    match (&schema.kind, value) {
        (Kind::Any | Kind::Union(_) | Kind::Quantity | Kind::IntOrString | Kind::Time | Kind::MicroTime, _)
        | (_, Value::Null)
        | (Kind::Bool, Value::Bool(_))
        | (Kind::Float, Value::Number(_))
        | (Kind::String | Kind::Bytes, Value::String(_)) => Ok(()),
        (Kind::Int(_), Value::Number(number)) => match number.as_f64() {
            Some(value) if number.is_f64() && value.fract() != 0.0 => {
                Err(format!("cannot convert float64 to {}", schema.go))
            }
            _ => Ok(()),
        },
        (Kind::String, Value::Number(number)) if !number.is_f64() => {
            Err(format!("cannot convert int64 to {}", schema.go))
        }
        (Kind::Bool, _) => unrecognized("bool"),
        (Kind::Int(bits), _) => unrecognized(&format!("int{bits}")),
        (Kind::Float, _) => unrecognized("float64"),
        (Kind::String, _) => unrecognized("string"),
        (Kind::List(items), Value::Array(list)) => list.iter().try_for_each(|item| check_value(items, item)),
        (Kind::Map(values), Value::Object(fields)) => fields.values().try_for_each(|value| check_value(values, value)),
        (Kind::Struct(structure), Value::Object(fields)) => structure
            .fields
            .iter()
            .try_for_each(|field| fields.get(&*field.name).map_or(Ok(()), |value| check_value(&field.schema, value))),
        (Kind::List(_) | Kind::Bytes, _) => Err(format!("cannot restore slice from {}", reflect_kind(value))),
        (Kind::Map(_), _) => Err(format!("cannot restore map from {}", reflect_kind(value))),
        (Kind::Struct(_), _) => Err(format!("cannot restore struct from: {}", reflect_kind(value))),
    }
}

/// Returns the `reflect.Kind` of an unstructured value.
fn reflect_kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "invalid",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    }
}

#[derive(Default)]
struct Decoder {
    /// The first non-fatal error. Go keeps decoding after it, and a later fatal error takes precedence.
    saved_error: Option<String>,
    problems: Vec<String>,
    /// The current path, as strict decoding errors print it.
    path: String,
    /// The current path, as type errors print it.
    stack: String,
    /// The name of the enclosing Go struct.
    structure: String,
    form: Form,
}

type DecodeResult = Result<Option<Value>, String>;

impl Decoder {
    /// Decodes a value. Returns `None` for `null`, and for a type mismatch, which is saved as an error.
    fn value(&mut self, schema: &Schema, tree: Tree) -> DecodeResult {
        match (&schema.kind, tree) {
            (Kind::Any, tree) => Ok(Some(tree.into())),
            (_, Tree::Null) => Ok(None),
            (Kind::Bool, Tree::Bool(value)) => Ok(Some(value.into())),
            (Kind::String, Tree::String(text)) => Ok(Some(text.into())),
            (Kind::Float, Tree::Number(number)) => Ok(Some(number.into())),
            (Kind::Int(bits), Tree::Number(number)) => match as_integer(&number, *bits) {
                Some(value) => Ok(Some(value.into())),
                None => Ok(self.save_type_error(&format!("number {number}"), &schema.go)),
            },
            (Kind::Bytes, Tree::String(text)) => match canonical_base64(&text) {
                Ok(text) => Ok(Some(text.into())),
                Err(index) => {
                    self.saved_error.get_or_insert(format!("illegal base64 data at input byte {index}"));
                    Ok(None)
                }
            },
            (Kind::Quantity, tree) => {
                let quantity = Quantity::from_json(&tree.into()).map_err(|error| error.to_string())?;
                Ok(Some(quantity.to_string().into()))
            }
            (Kind::IntOrString, Tree::String(text)) => Ok(Some(text.into())),
            (Kind::IntOrString, Tree::Number(number)) => match as_integer(&number, 32) {
                Some(value) => Ok(Some(value.into())),
                None => Err(self.type_error(&format!("number {number}"), "int32")),
            },
            (Kind::IntOrString, tree) => Err(self.type_error(tree.go_kind(), "int32")),
            (Kind::Time, Tree::String(text)) => Ok(Some(time::seconds(&text).map_err(|error| error.0)?.into())),
            (Kind::MicroTime, Tree::String(text)) => Ok(Some(time::micros(&text)?.into())),
            (Kind::Time | Kind::MicroTime, tree) => Err(self.type_error(tree.go_kind(), "string")),
            (Kind::Union(union), tree) => self.union(*union, tree),
            (Kind::List(items), Tree::List(list)) => {
                let mut out = Vec::with_capacity(list.len());
                let length = self.path.len();
                for (index, item) in list.into_iter().enumerate() {
                    self.path.push_str(&format!("[{index}]"));
                    out.push(self.value(items, item)?.unwrap_or_else(|| zero(items)));
                    self.path.truncate(length);
                }
                Ok(Some(out.into()))
            }
            (Kind::Map(values), Tree::Map(fields)) => {
                let mut out = Map::new();
                for (name, value) in fields {
                    if out.contains_key(&name) {
                        self.report_field("duplicate", &name);
                    }
                    let length = self.enter(&name);
                    let value = self.value(values, value)?.unwrap_or_else(|| zero(values));
                    self.path.truncate(length);
                    out.insert(name, value);
                }
                Ok(Some(out.into()))
            }
            (Kind::Struct(structure), Tree::Map(fields)) => self.fields(structure, fields).map(Some),
            (_, tree) => Ok(self.save_type_error(tree.go_kind(), &schema.go)),
        }
    }

    fn fields(&mut self, structure: &Struct, fields: Vec<(String, Tree)>) -> Result<Value, String> {
        let mut values: Vec<Option<Value>> = vec![None; structure.fields.len()];
        let mut seen = vec![false; structure.fields.len()];
        let outer = std::mem::replace(&mut self.structure, structure.short_name().to_owned());

        for (name, tree) in fields {
            let Some(index) = structure.fields.iter().position(|field| *field.name == *name) else {
                self.report_field("unknown", &name);
                continue;
            };
            if std::mem::replace(&mut seen[index], true) {
                self.report_field("duplicate", &name);
            }

            let field = &structure.fields[index];
            let length = self.enter(&name);
            let depth = self.stack.len();
            if depth > 0 {
                self.stack.push('.');
            }

            self.stack.push_str(&field.embedded_in);
            self.stack.push_str(&name);
            let value = if field.pointer && tree == Tree::Null { None } else { self.value(&field.schema, tree)? };
            if value.is_some() {
                values[index] = value;
            }

            self.path.truncate(length);
            self.stack.truncate(depth);
        }

        self.structure = outer;
        let mut out = Map::new();
        for (field, value) in structure.fields.iter().zip(values) {
            let value = match value {
                Some(value) if is_serialized_as_is(field, &value, self.form) => Some(value),
                _ => absent_value(field),
            };
            if let Some(value) = value {
                out.insert(field.name.to_string(), value);
            }
        }
        Ok(Value::Object(out))
    }

    fn union(&mut self, union: Union, tree: Tree) -> DecodeResult {
        // Go decodes these unions with their own unmarshaler, which is never strict.
        let problems = self.problems.len();
        let schema = builtin::json_schema();
        let value = match (union, tree) {
            (_, tree @ Tree::Map(_)) => self.value(&schema, tree)?,
            (Union::Bool, Tree::Bool(value)) => Some(value.into()),
            (Union::Bool, _) => return Err("boolean or JSON schema expected".into()),
            (Union::Array, Tree::List(items)) => {
                let mut schemas = Vec::with_capacity(items.len());
                for item in items {
                    schemas.push(self.value(&schema, item)?.unwrap_or_else(|| zero(&schema)));
                }
                Some(schemas.into())
            }
            (Union::Strings, Tree::List(items)) => {
                let mut strings = Vec::with_capacity(items.len());
                for item in items {
                    match item {
                        Tree::String(text) => strings.push(Value::from(text)),
                        other => return Err(self.type_error(other.go_kind(), "string")),
                    }
                }
                Some(strings.into())
            }
            _ => None,
        };

        self.problems.truncate(problems);
        Ok(value)
    }

    /// Appends `name` to the path and returns the previous length, for restoring it.
    fn enter(&mut self, name: &str) -> usize {
        let length = self.path.len();
        if length > 0 {
            self.path.push('.');
        }
        self.path.push_str(name);
        length
    }

    fn report_field(&mut self, what: &str, name: &str) {
        let length = self.enter(name);
        report_path(what, &self.path, &mut self.problems);
        self.path.truncate(length);
    }

    fn save_type_error(&mut self, actual: &str, expected: &str) -> Option<Value> {
        if self.saved_error.is_none() {
            self.saved_error = Some(self.type_error(actual, expected));
        }
        None
    }

    fn type_error(&self, actual: &str, expected: &str) -> String {
        let target = if self.stack.is_empty() {
            "value".into()
        } else {
            format!("struct field {}.{}", self.structure, self.stack)
        };
        format!("json: cannot unmarshal {actual} into Go {target} of type {expected}")
    }
}

/// Returns the number if it is an integer that fits in `bits` bits.
pub(super) fn as_integer(number: &Number, bits: u32) -> Option<i64> {
    number.as_i64().filter(|value| bits == 64 || i32::try_from(*value).is_ok())
}

/// Re-encodes base64 canonically. On failure, returns the byte offset that Go reports.
pub(super) fn canonical_base64(text: &str) -> Result<String, usize> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(DecodePaddingMode::RequireCanonical),
    );
    check_base64(text.as_bytes())?;
    let text: Vec<u8> = text.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    LENIENT.decode(&text).map(|bytes| STANDARD.encode(bytes)).map_err(|_| text.len())
}

fn check_base64(text: &[u8]) -> Result<(), usize> {
    let mut significant = text.iter().enumerate().filter(|(_, byte)| !matches!(byte, b'\r' | b'\n'));
    loop {
        for position in 0..4 {
            match significant.next() {
                None if position == 0 => return Ok(()),
                None => return Err(text.len() - position),
                Some((_, byte)) if byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/') => {}
                Some((index, b'=')) if position < 2 => return Err(index),
                Some((index, b'=')) => {
                    let mut end = index;
                    if position == 2 {
                        match significant.next() {
                            None => return Err(text.len()),
                            Some((next, b'=')) => end = next,
                            Some((next, _)) => return Err(next.saturating_sub(1)),
                        }
                    }
                    let _ = end;
                    return significant.next().map_or(Ok(()), |(index, _)| Err(index));
                }
                Some((index, _)) => return Err(index),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn decoded(group: &str, version: &str, kind: &str, text: &str) -> Result<DecodeOutput, String> {
        let schema = builtin::of(group, version, kind).expect("a built-in kind");
        decode(&schema, serde_json::from_str(text).expect("JSON")).map_err(|error| error.to_string())
    }

    #[test]
    fn type_mismatches_have_go_messages() {
        for (kind, text, message) in [
            (
                "Pod",
                r#"{"spec":{"containers":{}}}"#,
                "object into Go struct field PodSpec.spec.containers of type []v1.Container",
            ),
            (
                "Service",
                r#"{"spec":{"ports":[{"nodePort":2147483648}]}}"#,
                "number 2147483648 into Go struct field ServicePort.spec.ports.nodePort of type int32",
            ),
            (
                "Service",
                r#"{"spec":{"ports":[{"targetPort":true}]}}"#,
                "bool into Go struct field ServicePort.spec.ports.targetPort of type int32",
            ),
            (
                "Pod",
                r#"{"spec":{"volumes":[{"configMap":{"items":{}}}]}}"#,
                "object into Go struct field ConfigMapVolumeSource.spec.volumes.VolumeSource.configMap.items of type []v1.KeyToPath",
            ),
            ("ConfigMap", r#"{"data":{"a":1}}"#, "number into Go struct field ConfigMap.data of type string"),
            (
                "ConfigMap",
                r#"{"metadata":{"deletionGracePeriodSeconds":1.5}}"#,
                "number 1.5 into Go struct field ObjectMeta.metadata.deletionGracePeriodSeconds of type int64",
            ),
            (
                "Pod",
                r#"{"spec":{"restartPolicy":1}}"#,
                "number into Go struct field PodSpec.spec.restartPolicy of type v1.RestartPolicy",
            ),
        ] {
            assert_eq!(decoded("", "v1", kind, text), Err(format!("json: cannot unmarshal {message}")), "{text}");
        }

        let pod = r#"{"spec":{"containers":[{"resources":{"limits":{"cpu":"x"}}}],"hostname":1}}"#;
        assert!(
            decoded("", "v1", "Pod", pod).unwrap_err().starts_with("quantities must match"),
            "a fatal error takes precedence over a saved one"
        );
    }

    #[test]
    fn unknown_and_duplicate_fields_are_reported_in_source_order() {
        let text = r#"{"spec":{"foo":1,"containers":[{"name":"a","imag":"x","name":"b"}]},"data":{},"metadata":{"labels":{"a":"1","a":"2"}}}"#;
        let decoded = decoded("", "v1", "Pod", text).unwrap();
        assert_eq!(
            decoded.problems,
            [
                r#"unknown field "spec.foo""#,
                r#"unknown field "spec.containers[0].imag""#,
                r#"duplicate field "spec.containers[0].name""#,
                r#"unknown field "data""#,
                r#"duplicate field "metadata.labels.a""#,
            ]
        );

        assert_eq!(decoded.value["metadata"]["labels"]["a"], "2");
    }

    #[test]
    fn empty_fields_are_omitted_or_zero_filled_as_in_go() {
        let text = r#"{"metadata":{"labels":{},"creationTimestamp":null},"spec":{"replicas":0,"minReadySeconds":0,"template":{"spec":{"volumes":[]}}}}"#;
        let template = json!({"metadata": {}, "spec": {"containers": null}});
        assert_eq!(
            decoded("apps", "v1", "Deployment", text).unwrap().value,
            json!({"metadata": {}, "spec": {"replicas": 0, "selector": null, "strategy": {}, "template": template}, "status": {}})
        );
        assert_eq!(
            decoded("", "v1", "Secret", r#"{"data":{"a":"YQ==","b":null}}"#).unwrap().value["data"],
            json!({"a": "YQ==", "b": ""})
        );
    }

    #[test]
    fn storage_turns_empty_list_into_null() {
        let node = || serde_json::from_str(r#"{"spec":{"drivers":[]}}"#).unwrap();
        let schema = builtin::of("storage.k8s.io", "v1", "CSINode").unwrap();
        assert_eq!(decode(&schema, node()).unwrap().value["spec"], json!({"drivers": []}));
        assert_eq!(decode_stored(&schema, node()).unwrap()["spec"], json!({"drivers": null}));
    }

    #[test]
    fn values_are_canonicalized() {
        let text = r#"{"metadata":{"deletionTimestamp":"2026-01-02T03:04:05+01:00"},"spec":{"containers":[{"resources":{"limits":{"cpu":"0.5","memory":1024}}}]}}"#;
        let pod = decoded("", "v1", "Pod", text).unwrap().value;
        assert_eq!(pod["metadata"]["deletionTimestamp"], "2026-01-02T02:04:05Z");
        assert_eq!(pod["spec"]["containers"][0]["resources"]["limits"], json!({"cpu": "500m", "memory": "1024"}));
    }

    #[test]
    fn invalid_base64_fails_at_same_offset_as_go() {
        for (text, index) in [("*", 0), ("YQ=", 3), ("abc", 0), ("YWJjYQ", 4), ("YQ==YQ==", 4), ("Y===", 1)] {
            assert_eq!(canonical_base64(text), Err(index), "{text}");
        }
        assert_eq!(canonical_base64("YW\nJj").as_deref(), Ok("YWJj"));
    }

    #[test]
    fn crd_schema_unions_decode() {
        let text = r#"{"spec":{"versions":[{"schema":{"openAPIV3Schema":{"properties":{"a":{"items":{"type":"string"},"additionalProperties":false,"default":{"x":1}}}}}}]}}"#;
        let value = decoded("apiextensions.k8s.io", "v1", "CustomResourceDefinition", text).unwrap().value;
        let a = &value["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["a"];
        assert_eq!(a, &json!({"items": {"type": "string"}, "additionalProperties": false, "default": {"x": 1}}));
    }

    fn tree() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            (-2i64..3).prop_map(Value::from),
            prop_oneof![Just(""), Just("a"), Just("1Gi"), Just("2026-01-02T03:04:05Z")].prop_map(Value::from),
        ];

        let name = prop_oneof![
            Just("metadata"),
            Just("spec"),
            Just("containers"),
            Just("name"),
            Just("ports"),
            Just("labels"),
            Just("resources"),
            Just("limits"),
            Just("securityContext"),
            Just("volumes"),
            Just("emptyDir"),
            Just("status"),
            Just("x"),
        ];

        leaf.prop_recursive(5, 40, 4, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::vec((name.clone(), inner), 0..4).prop_map(|fields| Value::Object(
                    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
                )),
            ]
        })
    }

    proptest! {
        #[test]
        fn decoding_is_idempotent(value in tree()) {
            let schema = builtin::of("", "v1", "Pod").unwrap();
            if let Ok(first) = decode(&schema, value.into()) {
                let again = decode(&schema, first.value.clone().into()).unwrap();
                prop_assert_eq!(&again.value, &first.value);
                prop_assert!(again.problems.is_empty());
            }
        }
    }
}
