//! Lenient accessors for JSON objects.
//!
//! Readers treat a field that is missing, `null` or of the wrong type as absent. Writers do nothing if the target is
//! not an object.

use std::collections::HashMap;

use apimachinery::gotext;
use serde_json::{Map, Value, json};

static NULL: Value = Value::Null;

// Test builds check that `name` is in the schema of `object`.
#[cfg(test)]
use crate::schema_tests::record_lookup;

#[cfg(not(test))]
fn record_lookup(_object: &Value, _name: &str) {}

/// Returns a field, or `null` if it is missing.
pub(crate) fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    record_lookup(object, name);
    object.get(name).unwrap_or(&NULL)
}

/// Returns a field unless it is missing or `null`.
pub(crate) fn non_null<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    Some(field(object, name)).filter(|value| !value.is_null())
}

/// Whether a field is present and not `null`, like a non-nil Go pointer.
pub(crate) fn has(object: &Value, name: &str) -> bool {
    non_null(object, name).is_some()
}

/// [`apimachinery::json::str_field`], with the schema check of test builds.
pub(crate) fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    record_lookup(object, name);
    apimachinery::json::str_field(object, name)
}

/// Returns an integer field.
pub(crate) fn int(object: &Value, name: &str) -> Option<i64> {
    field(object, name).as_i64()
}

/// Returns a boolean field, or `false` if it is absent.
pub(crate) fn flag(object: &Value, name: &str) -> bool {
    field(object, name).as_bool().unwrap_or_default()
}

/// [`apimachinery::json::array_field`], with the schema check of test builds.
pub(crate) fn list<'a>(object: &'a Value, name: &str) -> &'a [Value] {
    record_lookup(object, name);
    apimachinery::json::array_field(object, name)
}

/// Indexes `items` by their string field `name`. Of several items with the same value, the first wins.
pub(crate) fn index_by<'a>(items: &'a [Value], name: &str) -> HashMap<&'a str, &'a Value> {
    items.iter().rev().map(|item| (text(item, name), item)).collect()
}

/// Iterates over a map field in key order.
pub(crate) fn entries<'a>(object: &'a Value, name: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    field(object, name).as_object().into_iter().flatten()
}

/// Returns a map field.
pub(crate) fn map<'a>(object: &'a Value, name: &str) -> Option<&'a Map<String, Value>> {
    field(object, name).as_object()
}

/// Sets a field if it is missing or `null`.
pub(crate) fn default(object: &mut Value, name: &str, value: impl Into<Value>) {
    record_lookup(object, name);
    if let Some(fields) = object.as_object_mut()
        && fields.get(name).is_none_or(Value::is_null)
    {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Sets a string field if it is absent or empty. Go cannot distinguish the two in a non-pointer field.
pub(crate) fn default_string(object: &mut Value, name: &str, value: &str) {
    record_lookup(object, name);
    if let Some(fields) = object.as_object_mut()
        && fields.get(name).is_none_or(|value| value.is_null() || value == "")
    {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Sets an integer field if it is absent or 0. Go cannot distinguish the two in a non-pointer field.
pub(crate) fn default_int(object: &mut Value, name: &str, value: i64) {
    record_lookup(object, name);
    if let Some(fields) = object.as_object_mut()
        && fields.get(name).is_none_or(|value| value.is_null() || value == 0)
    {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Returns a field, first setting it to `{}` if it is absent. Returns `None` if `object` is not an object.
pub(crate) fn object_at<'a>(object: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    default(object, name, json!({}));
    object.get_mut(name)
}

/// Calls `change` on a field unless it is missing or `null`.
pub(crate) fn with_field(object: &mut Value, name: &str, change: impl FnOnce(&mut Value)) {
    record_lookup(object, name);
    if let Some(value) = object.get_mut(name).filter(|value| !value.is_null()) {
        change(value);
    }
}

/// Calls `change` on each object in an array field.
pub(crate) fn for_each_item(object: &mut Value, name: &str, change: impl FnMut(&mut Value)) {
    record_lookup(object, name);
    let list = object.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten();
    list.filter(|item| item.is_object()).for_each(change);
}

/// Sets a field unconditionally.
pub(crate) fn set(object: &mut Value, name: &str, value: impl Into<Value>) {
    record_lookup(object, name);
    if let Some(fields) = object.as_object_mut() {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Removes a field.
pub(crate) fn remove_field(object: &mut Value, name: &str) {
    record_lookup(object, name);
    if let Some(fields) = object.as_object_mut() {
        fields.remove(name);
    }
}

/// Copies a field from `source`, or removes it if `source` lacks it.
pub(crate) fn copy_field(object: &mut Value, source: &Value, name: &str) {
    record_lookup(object, name);
    match (object.as_object_mut(), source.get(name)) {
        (Some(fields), Some(value)) => {
            fields.insert(name.to_owned(), value.clone());
        }
        (Some(fields), None) => {
            fields.remove(name);
        }
        (None, _) => {}
    }
}

/// Renders the fields `names` in that order, like a Go struct with `omitempty`.
pub(crate) fn render_ordered(object: &Value, names: &[&str]) -> String {
    let present = names.iter().filter_map(|name| Some((name, non_null(object, name)?)));
    let fields: Vec<_> = present.map(|(name, value)| format!("\"{name}\":{}", gotext::json(value))).collect();
    format!("{{{}}}", fields.join(","))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn index_equals_a_linear_search(names in vec("[a-c]?", 0..8), wanted in "[a-d]?") {
            let items: Vec<_> = names.iter().zip(0..).map(|(name, id)| json!({"name": name, "id": id})).collect();
            let expected = items.iter().find(|item| item["name"] == wanted);
            prop_assert_eq!(index_by(&items, "name").get(wanted.as_str()).copied(), expected);
        }
    }
}
