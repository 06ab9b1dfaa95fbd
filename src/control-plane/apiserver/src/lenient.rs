//! Functions for serde's `deserialize_with` that read a `null` or mistyped field as its default, like the accessors of
//! [`apimachinery::json`].

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Map, Value};

/// Decodes a field of any type. An unknown enum value also reads as the default.
pub fn field<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(deserializer)?).unwrap_or_default())
}

/// Decodes a list, skipping the items that are not a `T`.
pub fn list<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<Vec<T>, D::Error> {
    let items: Vec<Value> = field(deserializer)?;
    Ok(items.into_iter().filter_map(|item| T::deserialize(item).ok()).collect())
}

/// Decodes a map in which values that are not strings read as empty.
pub fn string_map<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    let entries: Map<String, Value> = field(deserializer)?;
    Ok(entries.into_iter().map(|(key, value)| (key, String::deserialize(value).unwrap_or_default())).collect())
}
