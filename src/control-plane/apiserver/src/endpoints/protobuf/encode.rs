//! Transcodes JSON objects to protobuf.
//!
//! Absent and `null` fields are omitted. Go also writes the zero values of non-pointer fields, which decode the same.

use apimachinery::json::{array_at, str_field};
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

/// Encodes an object or a list in its envelope.
///
/// # Errors
/// Fails if the kind has no message, or the JSON does not match it.
pub fn encode(json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let mut out = Writer(Vec::with_capacity(json.len()));
    out.envelope(json)?;
    Ok(out.0)
}

/// Encodes a list in parts. All lists have the same two fields.
pub struct ListEncoder {
    /// The envelope up to the list.
    type_meta: Vec<u8>,
    item_message: &'static str,
}

impl ListEncoder {
    /// Creates the encoder for a list kind, such as `PodList`.
    ///
    /// # Errors
    /// Fails if the items have no message.
    pub fn new(api_version: &str, kind: &str) -> Result<Self, EncodeError> {
        let item_message = kind.strip_suffix("List").and_then(|kind| message_name(api_version, kind));
        let item_message = item_message.ok_or_else(|| EncodeError::UnknownKind(kind.to_owned()))?;

        let mut out = Writer(Vec::new());
        out.type_meta(api_version, kind)?;
        Ok(Self { type_meta: out.0, item_message })
    }

    /// Encodes everything that precedes the items, which must have a total length of `items_len`.
    ///
    /// # Errors
    /// Fails if `metadata` is not a `ListMeta`.
    pub fn head(&self, metadata: &Value, items_len: usize) -> Result<Vec<u8>, EncodeError> {
        let mut list = Writer(Vec::new());
        list.nested(1, |out| out.message("meta/v1.ListMeta", metadata))?;

        let mut out = Writer(self.type_meta.clone());
        out.varint(2 << 3 | 2);
        out.varint((list.0.len() + items_len) as u64);
        out.0.extend(list.0);
        Ok(out.0)
    }

    /// Encodes an item.
    ///
    /// # Errors
    /// Fails if it does not match its message.
    pub fn item(&self, item: &Value) -> Result<Vec<u8>, EncodeError> {
        let mut out = Writer(Vec::new());
        out.nested(2, |out| out.message(self.item_message, item))?;
        Ok(out.0)
    }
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
        let object: Value = serde_json::from_slice(json)?;
        let api_version = str_field(&object, "apiVersion");
        let kind = str_field(&object, "kind");
        if let Some(name) = message_name(api_version, kind) {
            self.type_meta(api_version, kind)?;
            return self.nested(2, |out| out.message(name, &object));
        }

        let list = ListEncoder::new(api_version, kind)?;
        let items = array_at(&object, "/items").iter().map(|item| list.item(item));
        let items = items.collect::<Result<Vec<_>, _>>()?.concat();
        self.0.extend(list.head(&object["metadata"], items.len())?);
        self.0.extend(items);
        Ok(())
    }

    fn type_meta(&mut self, api_version: &str, kind: &str) -> EncodeResult {
        self.0.extend_from_slice(MAGIC);
        self.nested(1, |out| {
            out.bytes(1, api_version.as_bytes());
            out.bytes(2, kind.as_bytes());
            Ok(())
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
        let number = field.number;
        let wrong_type = || EncodeError::WrongType(field.name);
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
