//! Writes YAML that has the same types in YAML 1.1 and 1.2.
//!
//! The library quotes only the strings that YAML 1.2 resolves to another type, and has no way to select a style. The
//! others therefore get a prefix that requires quotes, which is then removed from the output.

use serde::Serialize;

use crate::{
    Error, Value,
    scalars::{is_yaml_1_1_number, yaml_1_1_bool},
};

/// A private-use character, which the library writes verbatim in every style.
const ESCAPE: &str = "\u{e000}";
/// Replaces [`ESCAPE`] in the data, so that the data never contains [`FORCE_QUOTES`].
const LITERAL_ESCAPE: &str = "\u{e000}0";
/// A plain scalar cannot start with `@`.
const FORCE_QUOTES: &str = "@\u{e000}1";

/// Serializes one document in block style, and keeps the order of keys.
///
/// # Errors
/// Fails if `value` has no representation in YAML. Every JSON value has one.
pub fn to_string<T: Serialize + ?Sized>(value: &T) -> Result<String, Error> {
    let text = yaml_serde::to_string(&mark(yaml_serde::to_value(value)?))?;
    Ok(text.replace(FORCE_QUOTES, "").replace(LITERAL_ESCAPE, ESCAPE))
}

/// Like [`to_string`], for a mapping or sequence that further entries follow.
///
/// # Errors
/// See [`to_string`].
pub fn to_fragment<T: Serialize + ?Sized>(value: &T) -> Result<String, Error> {
    let mut text = to_string(value)?;
    // A document whose last scalar keeps several line breaks has an explicit end.
    if text.ends_with("\n...\n") {
        text.truncate(text.len() - "...\n".len());
    }
    Ok(text)
}

/// Adds [`FORCE_QUOTES`] to the keys and values that need it.
fn mark(value: Value) -> Value {
    match value {
        Value::String(text) if yaml_1_1_bool(&text).is_some() || is_yaml_1_1_number(&text) => {
            Value::String(format!("{FORCE_QUOTES}{text}"))
        }
        Value::String(text) => Value::String(text.replace(ESCAPE, LITERAL_ESCAPE)),
        Value::Sequence(items) => Value::Sequence(items.into_iter().map(mark).collect()),
        Value::Mapping(entries) => {
            Value::Mapping(entries.into_iter().map(|(key, value)| (mark(key), mark(value))).collect())
        }
        Value::Tagged(mut tagged) => {
            tagged.value = mark(std::mem::take(&mut tagged.value));
            Value::Tagged(tagged)
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}
