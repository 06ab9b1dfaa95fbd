//! The granularity at which a schema node is merged and owned.

use serde_json::{Map, Value};

use super::PathElement;
use crate::schema::{Field, Kind, Merge, Schema};

/// How a value splits into individually owned parts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shape<'a> {
    /// It does not split: a scalar, or an atomic list or map.
    Leaf,
    /// By field: a map or struct.
    Fields,
    /// By item value: a list of type `set`.
    Values,
    /// By these key fields: a list of type `map`.
    Keyed(&'a [Box<str>]),
}

/// Returns the shape of a schema node. Without a schema, maps split by field and every other value is atomic.
pub(super) fn shape(schema: Option<&Schema>) -> Shape<'_> {
    let Some(schema) = schema else { return Shape::Fields };
    match (&schema.kind, &schema.merge) {
        (_, Merge::Atomic) => Shape::Leaf,
        (Kind::List(_), Merge::Set) => Shape::Values,
        (Kind::List(_), Merge::Keyed(keys)) => Shape::Keyed(keys),
        (Kind::Struct(structure), _) if structure.atomic => Shape::Leaf,
        (Kind::Map(_) | Kind::Struct(_), _) => Shape::Fields,
        _ => Shape::Leaf,
    }
}

/// Returns the path element of an item in a keyed list, or the upstream error message.
pub(super) fn key_element(item: &Value, keys: &[Box<str>], items: Option<&Schema>) -> Result<PathElement, String> {
    let Value::Object(fields) = item else {
        let what = if item.is_null() { "a null element" } else { "non-map elements" };
        return Err(format!("associative list with keys may not have {what}"));
    };

    let mut key_fields = Map::new();
    for key in keys {
        let field = match items.map(|items| &items.kind) {
            Some(Kind::Struct(structure)) => structure.field(key),
            _ => None,
        };
        let value = fields.get(&**key).cloned().or_else(|| field.and_then(Field::default));
        if let Some(value) = value {
            key_fields.insert(key.to_string(), value);
        }
    }

    if key_fields.is_empty() {
        let keys: Vec<String> = keys.iter().map(|key| crate::gotext::quote(key)).collect();
        return Err(format!(
            "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)",
            keys.join(" ")
        ));
    }
    serde_json::to_string(&key_fields).map(PathElement::Key).map_err(|error| error.to_string())
}

/// Returns the path element of an item in a set, or the upstream error message.
pub(super) fn value_element(item: &Value) -> Result<PathElement, String> {
    match item {
        Value::Object(_) => Err("associative list without keys has an element that's a map type".into()),
        Value::Array(_) => Err("not supported: associative list with lists as elements".into()),
        Value::Null => Err("associative list without keys has an element that's an explicit null".into()),
        _ => Ok(PathElement::Value(item.to_string())),
    }
}

/// Pairs each list item with its path element. Returns `None` if any item has no valid one.
pub(super) fn path_elements<'a>(
    shape: Shape<'_>,
    items: &'a [Value],
    schema: Option<&Schema>,
) -> Option<Vec<(PathElement, &'a Value)>> {
    let element = |item: &'a Value| match shape {
        Shape::Keyed(keys) => key_element(item, keys, schema.and_then(Schema::items)),
        _ => value_element(item),
    };
    items.iter().map(|item| element(item).ok().map(|element| (element, item))).collect()
}
