//! Transcodes protobuf request bodies to JSON.

use std::cell::Cell;

use apimachinery::budget::{BODY_VALUES_MAX, count_values};
use base64::Engine;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{
    MAGIC,
    messages::{Cardinality, JSON_SCHEMA, Type, fields, message_name},
};

/// Maximum message nesting depth.
const DEPTH_MAX: usize = 100;

/// Error from decoding a protobuf body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The magic prefix is missing.
    #[error("provided data does not appear to be a protobuf message, expected prefix {MAGIC:?}")]
    Prefix,
    /// The data is truncated or invalid.
    #[error("proto: {0}")]
    Malformed(&'static str),
    /// The object has more than [`BODY_VALUES_MAX`] values.
    #[error("proto: too many values")]
    TooManyValues,
    /// The field table has no message for this kind.
    #[error("protobuf is not supported for kind {kind:?} in version {api_version:?}; send JSON")]
    Unknown {
        /// `apiVersion` from the envelope.
        api_version: String,
        /// `kind` from the envelope.
        kind: String,
    },
}

type DecodeResult<T> = Result<T, ProtobufError>;

/// What decoding has used of its limits.
#[derive(Clone, Copy)]
struct Usage<'a> {
    depth: usize,
    values: &'a Cell<usize>,
}

impl Usage<'_> {
    fn nested(self) -> Self {
        Self { depth: self.depth + 1, ..self }
    }

    fn count(self, values: usize) -> DecodeResult<()> {
        self.values.update(|counted| counted + values);
        if self.values.get() > BODY_VALUES_MAX { Err(ProtobufError::TooManyValues) } else { Ok(()) }
    }
}

/// Decodes a protobuf envelope to the equivalent JSON object.
///
/// # Errors
/// Fails if the body is malformed or its kind is unknown.
pub fn decode(body: &[u8]) -> DecodeResult<Value> {
    let envelope = body.strip_prefix(MAGIC).ok_or(ProtobufError::Prefix)?;
    let mut api_version = String::new();
    let mut kind = String::new();
    let mut raw = &[][..];
    let mut content_type = String::new();
    for_each_field(envelope, |number, wire| {
        match number {
            1 => for_each_field(wire.bytes()?, |number, wire| {
                match number {
                    1 => api_version = text(wire)?,
                    2 => kind = text(wire)?,
                    _ => {}
                }
                Ok(())
            })?,
            2 => raw = wire.bytes()?,
            4 => content_type = text(wire)?,
            _ => {}
        }

        Ok(())
    })?;

    let usage = Usage { depth: 0, values: &Cell::new(0) };
    if content_type == "application/json" {
        return embedded_json(raw, usage);
    }

    let name = message_name(&api_version, &kind)
        .ok_or_else(|| ProtobufError::Unknown { api_version: api_version.clone(), kind: kind.clone() })?;
    let mut object = Map::new();
    message(name, raw, &mut object, usage)?;
    object.insert("apiVersion".into(), api_version.into());
    object.insert("kind".into(), kind.into());
    Ok(Value::Object(object))
}

/// A raw field value, by wire type.
#[derive(Debug, Clone, Copy)]
enum Wire<'b> {
    Varint(u64),
    Fixed(u64),
    Bytes(&'b [u8]),
}

impl<'b> Wire<'b> {
    fn bytes(self) -> DecodeResult<&'b [u8]> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            _ => Err(ProtobufError::Malformed("wrong wireType")),
        }
    }

    fn number(self) -> DecodeResult<u64> {
        match self {
            Self::Varint(number) | Self::Fixed(number) => Ok(number),
            Self::Bytes(_) => Err(ProtobufError::Malformed("wrong wireType")),
        }
    }
}

fn varint(bytes: &mut &[u8]) -> DecodeResult<u64> {
    let mut value = 0_u64;
    for shift in (0..70).step_by(7) {
        let (first, rest) = bytes.split_first().ok_or(ProtobufError::Malformed("unexpected EOF"))?;
        *bytes = rest;
        if shift > 63 {
            return Err(ProtobufError::Malformed("integer overflow"));
        }
        value |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Ok(value);
        }
    }

    Err(ProtobufError::Malformed("integer overflow"))
}

fn take_bytes<'b>(bytes: &mut &'b [u8], length: usize) -> DecodeResult<&'b [u8]> {
    if length > bytes.len() {
        return Err(ProtobufError::Malformed("unexpected EOF"));
    }
    let (taken, rest) = bytes.split_at(length);
    *bytes = rest;
    Ok(taken)
}

/// Visits every field of a message.
fn for_each_field<'b>(
    mut bytes: &'b [u8],
    mut visit: impl FnMut(u64, Wire<'b>) -> DecodeResult<()>,
) -> DecodeResult<()> {
    while !bytes.is_empty() {
        let tag = varint(&mut bytes)?;
        let little_endian = |taken: &[u8]| taken.iter().rev().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
        let wire = match tag & 7 {
            0 => Wire::Varint(varint(&mut bytes)?),
            1 => Wire::Fixed(little_endian(take_bytes(&mut bytes, 8)?)),
            2 => {
                let length = varint(&mut bytes)?;
                let length = usize::try_from(length).map_err(|_| ProtobufError::Malformed("negative length"))?;
                Wire::Bytes(take_bytes(&mut bytes, length)?)
            }
            5 => Wire::Fixed(little_endian(take_bytes(&mut bytes, 4)?)),
            _ => return Err(ProtobufError::Malformed("illegal wireType")),
        };
        visit(tag >> 3, wire)?;
    }

    Ok(())
}

fn text(wire: Wire<'_>) -> DecodeResult<String> {
    let text = std::str::from_utf8(wire.bytes()?).map_err(|_| ProtobufError::Malformed("invalid UTF-8"))?;
    Ok(text.to_owned())
}

fn message(name: &str, bytes: &[u8], object: &mut Map<String, Value>, usage: Usage<'_>) -> DecodeResult<()> {
    if usage.depth > DEPTH_MAX {
        return Err(ProtobufError::Malformed("exceeded max nesting depth"));
    }

    let fields = fields(name);
    for_each_field(bytes, |number, wire| {
        let Some(field) = fields.iter().find(|field| field.number == number) else { return Ok(()) };
        if field.name.is_empty() {
            if let Type::Message(inner) = field.kind {
                message(inner, wire.bytes()?, object, usage.nested())?;
            }
            return Ok(());
        }

        match field.cardinality {
            Cardinality::Single => {
                let value = value(field.kind, wire, usage)?;
                // Protobuf allows a message to be split and merged, but Kubernetes clients never do that.
                object.insert(field.name.to_owned(), value);
            }
            Cardinality::List => {
                let list = object.entry(field.name).or_insert_with(|| json!([]));
                let Some(list) = list.as_array_mut() else { return Ok(()) };
                match (field.kind, wire) {
                    // Numbers may be packed.
                    (Type::Signed | Type::Bool, Wire::Bytes(mut packed)) => {
                        while !packed.is_empty() {
                            list.push(value(field.kind, Wire::Varint(varint(&mut packed)?), usage)?);
                        }
                    }
                    _ => list.push(value(field.kind, wire, usage)?),
                }
            }
            Cardinality::Map => {
                let mut key = String::new();
                let mut inner = None;
                for_each_field(wire.bytes()?, |number, wire| {
                    match number {
                        1 => key = text(wire)?,
                        2 => inner = Some(wire),
                        _ => {}
                    }
                    Ok(())
                })?;
                let inner = value(field.kind, inner.unwrap_or(Wire::Bytes(&[])), usage)?;
                object.entry(field.name).or_insert_with(|| json!({}))[key] = inner;
            }
        }

        Ok(())
    })
}

fn value(kind: Type, wire: Wire<'_>, usage: Usage<'_>) -> DecodeResult<Value> {
    usage.count(1)?;
    Ok(match kind {
        Type::Text => text(wire)?.into(),
        Type::Bytes => base64::engine::general_purpose::STANDARD.encode(wire.bytes()?).into(),
        Type::Bool => (wire.number()? != 0).into(),
        Type::Signed => wire.number()?.cast_signed().into(),
        Type::Double => f64::from_bits(wire.number()?).into(),
        Type::Message(name) => {
            let mut object = Map::new();
            message(name, wire.bytes()?, &mut object, usage.nested())?;
            Value::Object(object)
        }
        Type::Time | Type::MicroTime => time(wire.bytes()?, kind == Type::MicroTime)?,
        Type::Quantity => {
            let mut quantity = String::new();
            for_each_field(wire.bytes()?, |number, wire| {
                if number == 1 {
                    quantity = text(wire)?;
                }
                Ok(())
            })?;
            quantity.into()
        }
        Type::IntOrString => {
            let mut is_text = false;
            let mut number_value = 0;
            let mut text_value = String::new();
            for_each_field(wire.bytes()?, |number, wire| {
                match number {
                    1 => is_text = wire.number()? == 1,
                    2 => number_value = wire.number()?.cast_signed(),
                    3 => text_value = text(wire)?,
                    _ => {}
                }
                Ok(())
            })?;
            if is_text { text_value.into() } else { number_value.into() }
        }
        Type::Raw => {
            let mut raw = Value::Null;
            for_each_field(wire.bytes()?, |number, wire| {
                if number == 1 {
                    raw = embedded_json(wire.bytes()?, usage)?;
                }
                Ok(())
            })?;
            raw
        }
        Type::StringList => {
            let mut items = Vec::new();
            for_each_field(wire.bytes()?, |number, wire| {
                if number == 1 {
                    items.push(value(Type::Text, wire, usage)?);
                }
                Ok(())
            })?;
            items.into()
        }
        Type::SchemaOrBool | Type::SchemaOrSchemas | Type::SchemaOrStrings => schema_or(kind, wire.bytes()?, usage)?,
    })
}

fn embedded_json(json: &[u8], usage: Usage<'_>) -> DecodeResult<Value> {
    usage.count(count_values(json))?;
    serde_json::from_slice(json).map_err(|_| ProtobufError::Malformed("malformed embedded JSON"))
}

fn schema_or(kind: Type, bytes: &[u8], usage: Usage<'_>) -> DecodeResult<Value> {
    let mut allows = false;
    let mut schema = None;
    let mut items = Vec::new();
    for_each_field(bytes, |number, wire| {
        match (kind, number) {
            (Type::SchemaOrBool, 1) => allows = wire.number()? != 0,
            (Type::SchemaOrBool, 2) | (_, 1) => schema = Some(value(JSON_SCHEMA, wire, usage)?),
            (Type::SchemaOrSchemas, 2) => items.push(value(JSON_SCHEMA, wire, usage)?),
            (Type::SchemaOrStrings, 2) => items.push(value(Type::Text, wire, usage)?),
            _ => {}
        }
        Ok(())
    })?;

    Ok(match (kind, schema) {
        (_, Some(schema)) => schema,
        (Type::SchemaOrBool, None) => allows.into(),
        (_, None) => items.into(),
    })
}

fn time(bytes: &[u8], micro: bool) -> DecodeResult<Value> {
    let mut seconds = 0;
    let mut nanoseconds = 0;
    for_each_field(bytes, |number, wire| {
        match number {
            1 => seconds = wire.number()?.cast_signed(),
            2 => nanoseconds = i32::try_from(wire.number()?.cast_signed()).unwrap_or(0),
            _ => {}
        }
        Ok(())
    })?;

    // An unset time and Go's zero time are both `null`.
    if (seconds, nanoseconds) == (0, 0) || seconds == -62_135_596_800 {
        return Ok(Value::Null);
    }
    let at = Timestamp::new(seconds, nanoseconds).map_err(|_| ProtobufError::Malformed("timestamp out of range"))?;
    let format = if micro { "%Y-%m-%dT%H:%M:%S.%6fZ" } else { "%Y-%m-%dT%H:%M:%SZ" };
    Ok(at.strftime(format).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a length-delimited field.
    fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
        let length = u8::try_from(bytes.len()).expect("short");
        assert!(length < 128);
        [&[number << 3 | 2, length][..], bytes].concat()
    }

    fn body(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
        let meta = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
        [MAGIC.to_vec(), field(1, &meta), field(2, raw)].concat()
    }

    #[test]
    fn decodes_to_equivalent_json() {
        let entry = [field(1, b"k"), field(2, b"v")].concat();
        let metadata = [field(1, b"name"), field(11, &entry), field(8, &[0x08, 0x80, 0xb0, 0xb7, 0xce, 0x06])].concat();
        let raw = [field(1, &metadata), field(2, &entry), field(3, &entry)].concat();
        assert_eq!(
            decode(&body("v1", "ConfigMap", &raw)).unwrap(),
            json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": "name", "labels": {"k": "v"}, "creationTimestamp": "2026-04-02T02:44:16Z"},
                "data": {"k": "v"}, "binaryData": {"k": "dg=="}})
        );
    }

    #[test]
    fn decodes_integers_inlined_messages_and_int_or_string() {
        // replicas: 3 of a Deployment's spec; maxSurge "25%", maxUnavailable 1.
        let percent = [&[0x08, 1][..], &field(3, b"25%")].concat();
        let rolling = [field(1, &[0x10, 1]), field(2, &percent)].concat();
        let strategy = [field(1, b"RollingUpdate"), field(2, &rolling)].concat();
        let spec = [&[0x08, 3][..], &field(4, &strategy)].concat();
        let decoded = decode(&body("apps/v1", "Deployment", &field(2, &spec))).unwrap();
        assert_eq!(decoded["spec"]["replicas"], 3);

        let rolling = json!({"maxUnavailable": 1, "maxSurge": "25%"});
        assert_eq!(decoded["spec"]["strategy"], json!({"type": "RollingUpdate", "rollingUpdate": rolling}));

        // VolumeSource is inlined in Volume.
        let volume = [field(1, b"v"), field(2, &field(1, &field(1, b"/x")))].concat();
        let decoded = decode(&body("v1", "Pod", &field(2, &field(1, &volume)))).unwrap();
        assert_eq!(decoded["spec"]["volumes"], json!([{"name": "v", "hostPath": {"path": "/x"}}]));
    }

    #[test]
    fn rejects_too_many_values() {
        let length = [0x80, 0x80, 0x40];
        let subjects = field(2, b"").repeat(1 << 19);
        let binding = [&body("rbac.authorization.k8s.io/v1", "RoleBinding", b"")[..], &[0x12], &length, &subjects];
        assert_eq!(decode(&binding.concat()), Err(ProtobufError::TooManyValues));
    }

    #[test]
    fn rejects_malformed_input() {
        assert_eq!(decode(b"{}"), Err(ProtobufError::Prefix));
        let complete = body("v1", "ConfigMap", &field(1, b"x"));
        // Truncating exactly before the last field leaves a valid message.
        for cut in (5..complete.len()).filter(|cut| *cut != complete.len() - 5) {
            assert!(decode(&complete[..cut]).is_err(), "cut at {cut}");
        }
        assert!(matches!(decode(&body("v1", "Nothing", b"")), Err(ProtobufError::Unknown { .. })));

        let mut nested = Vec::new();
        for _ in 0..50 {
            nested = field(28, &nested.iter().copied().take(100).collect::<Vec<_>>());
        }
        let _ = decode(&body("apiextensions.k8s.io/v1", "CustomResourceDefinition", &nested));
    }
}
