//! Transcodes JSON objects to protobuf.
//!
//! Absent and `null` fields are omitted. Go also writes the zero values of non-pointer fields, which decode the same.

use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

use super::{
    MAGIC,
    messages::{Cardinality, Field, JSON_SCHEMA, Type, fields, message_name},
};

/// Error from encoding an object.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    #[error("failed to encode protobuf: {0}")]
    Json(#[from] serde_json::Error),
    #[error("failed to encode protobuf: there is no message for kind {0:?}")]
    UnknownKind(String),
    #[error("failed to encode protobuf: field {0:?} has the wrong type")]
    WrongType(&'static str),
}

type EncodeResult = Result<(), EncodeError>;

/// The top level of an object or a list. A list's items are parsed one at a time.
#[derive(Deserialize)]
struct Document<'a> {
    #[serde(default, rename = "apiVersion")]
    api_version: &'a str,
    kind: &'a str,
    #[serde(borrow)]
    metadata: Option<&'a RawValue>,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

/// Encodes an object or a list in its envelope.
///
/// # Errors
/// Fails if the kind has no message, or the JSON does not match it.
pub fn encode(json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let mut out = Writer(Vec::with_capacity(json.len()));
    out.envelope(json)?;
    Ok(out.0)
}

/// Encodes a JSON watch event as a `WatchEvent`, which has no envelope of its own.
///
/// # Errors
/// See [`encode`].
pub fn encode_event(json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    #[derive(Deserialize)]
    struct Event<'a> {
        r#type: &'a str,
        #[serde(borrow)]
        object: &'a RawValue,
    }

    let event: Event<'_> = serde_json::from_slice(json)?;
    let mut out = Writer(Vec::with_capacity(json.len()));
    out.bytes(1, event.r#type.as_bytes());
    out.nested(2, |out| out.nested(1, |out| out.envelope(event.object.get().as_bytes())))?;
    Ok(out.0)
}

struct Writer(Vec<u8>);

impl Writer {
    fn envelope(&mut self, json: &[u8]) -> EncodeResult {
        let Document { api_version, kind, metadata, items } = serde_json::from_slice(json)?;
        self.0.extend_from_slice(MAGIC);
        self.nested(1, |out| {
            out.bytes(1, api_version.as_bytes());
            out.bytes(2, kind.as_bytes());
            Ok(())
        })?;

        if let Some(name) = message_name(api_version, kind) {
            return self.nested(2, |out| out.message(name, &serde_json::from_slice(json)?));
        }

        // All lists have the same two fields.
        let item = kind.strip_suffix("List").and_then(|kind| message_name(api_version, kind));
        let item = item.ok_or_else(|| EncodeError::UnknownKind(kind.to_owned()))?;
        let metadata = metadata.map(|metadata| (1, "meta/v1.ListMeta", metadata));
        let mut parts = metadata.into_iter().chain(items.into_iter().flatten().map(|json| (2, item, json)));
        self.nested(2, |out| {
            parts.try_for_each(|(number, name, json)| {
                out.nested(number, |out| out.message(name, &serde_json::from_str(json.get())?))
            })
        })
    }

    fn message(&mut self, name: &str, object: &Value) -> EncodeResult {
        for field in fields(name) {
            // An inlined message takes its fields from the same object.
            let value = if field.name.is_empty() { object } else { &object[field.name] };
            match (field.cardinality, value) {
                (_, Value::Null) => {}
                (Cardinality::Single, _) => self.value(*field, value)?,
                (Cardinality::List, Value::Array(items)) => {
                    items.iter().try_for_each(|item| self.value(*field, item))?;
                }
                (Cardinality::Map, Value::Object(entries)) => entries.iter().try_for_each(|(key, value)| {
                    self.nested(field.number, |out| {
                        out.bytes(1, key.as_bytes());
                        out.value(Field { number: 2, ..*field }, value)
                    })
                })?,
                _ => return Err(EncodeError::WrongType(field.name)),
            }
        }
        Ok(())
    }

    /// Writes one occurrence of a field.
    fn value(&mut self, field: Field, value: &Value) -> EncodeResult {
        let (number, wrong_type) = (field.number, || EncodeError::WrongType(field.name));
        match (field.kind, value) {
            (Type::Text, Value::String(text)) => self.bytes(number, text.as_bytes()),
            (Type::Bytes, Value::String(text)) => self.bytes(number, &STANDARD.decode(text).map_err(|_| wrong_type())?),
            (Type::Bool, Value::Bool(flag)) => self.integer(number, i64::from(*flag)),
            (Type::Signed, _) => self.integer(number, value.as_i64().ok_or_else(wrong_type)?),
            (Type::Double, _) => {
                self.varint(number << 3 | 1);
                self.0.extend(value.as_f64().ok_or_else(wrong_type)?.to_le_bytes());
            }
            // `null` in a list or map stands for the zero value.
            (_, Value::Null) => self.bytes(number, &[]),
            (Type::Message(name), Value::Object(_)) => self.nested(number, |out| out.message(name, value))?,
            _ => self.nested(number, |out| out.custom_message(field, value))?,
        }
        Ok(())
    }

    /// Writes the fields of a message that has a custom JSON form.
    fn custom_message(&mut self, field: Field, value: &Value) -> EncodeResult {
        let part = |number, kind| Field { number, kind, ..field };
        match (field.kind, value) {
            (Type::Time | Type::MicroTime, Value::String(text)) => {
                let time: Timestamp = text.parse().map_err(|_| EncodeError::WrongType(field.name))?;
                // The nanoseconds count forwards, also before 1970.
                let nanoseconds = i64::from(time.subsec_nanosecond());
                self.integer(1, time.as_second() + nanoseconds.div_euclid(1_000_000_000));
                self.integer(2, nanoseconds.rem_euclid(1_000_000_000));
            }
            (Type::Quantity, Value::String(text)) => self.bytes(1, text.as_bytes()),
            (Type::Quantity, Value::Number(_)) | (Type::Raw, _) => self.bytes(1, &serde_json::to_vec(value)?),
            (Type::IntOrString, Value::String(text)) => {
                self.integer(1, 1);
                self.bytes(3, text.as_bytes());
            }
            (Type::IntOrString, _) => self.value(part(2, Type::Signed), value)?,
            (Type::StringList, Value::Array(items)) => self.repeated(part(1, Type::Text), items)?,
            (Type::SchemaOrBool, Value::Bool(allows)) => self.integer(1, i64::from(*allows)),
            (Type::SchemaOrBool, _) => {
                self.integer(1, 1);
                self.value(part(2, JSON_SCHEMA), value)?;
            }
            (Type::SchemaOrSchemas, Value::Array(items)) => self.repeated(part(2, JSON_SCHEMA), items)?,
            (Type::SchemaOrStrings, Value::Array(items)) => self.repeated(part(2, Type::Text), items)?,
            (Type::SchemaOrSchemas | Type::SchemaOrStrings, _) => self.value(part(1, JSON_SCHEMA), value)?,
            _ => return Err(EncodeError::WrongType(field.name)),
        }
        Ok(())
    }

    fn repeated(&mut self, field: Field, items: &[Value]) -> EncodeResult {
        items.iter().try_for_each(|item| self.value(field, item))
    }

    /// Writes a length-delimited field whose content is written by `write`.
    fn nested(&mut self, number: u64, write: impl FnOnce(&mut Self) -> EncodeResult) -> EncodeResult {
        self.varint(number << 3 | 2);
        let start = self.0.len();
        write(self)?;

        // The length is known only now, so it is appended and then moved to the front.
        let length = self.0.len() - start;
        self.varint(length as u64);
        self.0[start..].rotate_left(length);
        Ok(())
    }

    fn bytes(&mut self, number: u64, bytes: &[u8]) {
        self.varint(number << 3 | 2);
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    fn integer(&mut self, number: u64, value: i64) {
        self.varint(number << 3);
        self.varint(value.cast_unsigned());
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}
