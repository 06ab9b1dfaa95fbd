//! Computes the fields that were added, modified or removed between two objects, at the granularity that the schema
//! defines.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{
    set::{FieldSet, PathElement},
    shape::{Shape, path_elements, shape},
};
use crate::schema::Schema;

/// The difference between two objects.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// Fields that only the new object has.
    pub added: FieldSet,
    /// Fields whose value differs.
    pub modified: FieldSet,
    /// Fields that only the old object has.
    pub removed: FieldSet,
}

impl Difference {
    /// Compares `old` with `new`.
    pub fn between(schema: &Schema, old: &Value, new: &Value) -> Self {
        Self::compare(Some(schema), Some(old), Some(new))
    }

    /// Compares two values, either of which may be absent. The paths are relative to them.
    fn compare(schema: Option<&Schema>, old: Option<&Value>, new: Option<&Value>) -> Self {
        if old == new {
            return Self::default();
        }

        let nested = match shape(schema) {
            Shape::Leaf => None,
            Shape::Fields => Self::compare_fields(schema, old, new),
            shape @ (Shape::Keyed(_) | Shape::Values) => Self::compare_items(schema, shape, old, new),
        };
        let Some(mut difference) = nested else { return Self::leaf(old.is_some(), new.is_some()) };

        // Record the map or list itself, in addition to its children.
        match (old, new) {
            (None, Some(_)) => difference.added.insert(&[]),
            (Some(_), None) => difference.removed.insert(&[]),
            _ => {}
        }
        difference
    }

    /// Returns `None` if the values must be compared as leaves.
    fn compare_fields(schema: Option<&Schema>, old: Option<&Value>, new: Option<&Value>) -> Option<Self> {
        let empty = Map::new();
        let (old, new) = (fields(old, &empty)?, fields(new, &empty)?);
        if old.is_empty() && new.is_empty() {
            return None;
        }

        let mut difference = Self::default();
        let existing = old.iter().map(|(name, value)| (name, Some(value), new.get(name)));
        let added = new.iter().filter(|(name, _)| !old.contains_key(*name)).map(|(name, new)| (name, None, Some(new)));
        for (name, old, new) in existing.chain(added) {
            let child = Self::compare(schema.and_then(|schema| schema.field(name)), old, new);
            difference.attach(|| PathElement::Field(name.clone()), child);
        }
        Some(difference)
    }

    /// Returns `None` if the values must be compared as leaves.
    fn compare_items(
        schema: Option<&Schema>,
        shape: Shape<'_>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Option<Self> {
        let (old, new) = (items(old)?, items(new)?);
        if old.is_empty() && new.is_empty() {
            return None;
        }
        let old = group_items(path_elements(shape, old, schema)?);
        let new = group_items(path_elements(shape, new, schema)?);

        let mut difference = Self::default();
        for element in old.keys().chain(new.keys().filter(|element| !old.contains_key(*element))) {
            let [old, new] = [&old, &new].map(|groups| groups.get(element).map_or(&[][..], Vec::as_slice));
            let child = if old.len() <= 1 && new.len() <= 1 {
                Self::compare(schema.and_then(Schema::items), old.first().copied(), new.first().copied())
            } else if old == new {
                continue;
            } else {
                // Items with duplicate keys are compared as a single value.
                Self::leaf(!old.is_empty(), !new.is_empty())
            };
            difference.attach(|| element.clone(), child);
        }
        Some(difference)
    }

    /// Returns the difference of a value that changed as a whole.
    fn leaf(existed: bool, exists: bool) -> Self {
        match (existed, exists) {
            (false, true) => Self { added: FieldSet::leaf(), ..Self::default() },
            (true, false) => Self { removed: FieldSet::leaf(), ..Self::default() },
            _ => Self { modified: FieldSet::leaf(), ..Self::default() },
        }
    }

    fn attach(&mut self, element: impl Fn() -> PathElement, child: Self) {
        self.added.attach(&element, child.added);
        self.modified.attach(&element, child.modified);
        self.removed.attach(&element, child.removed);
    }
}

/// Groups the items that have the same path element.
fn group_items(items: Vec<(PathElement, &Value)>) -> BTreeMap<PathElement, Vec<&Value>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (element, value) in items {
        groups.entry(element).or_default().push(value);
    }
    groups
}

/// Returns a map's fields. A missing or null value is empty, and any other type is `None`.
fn fields<'a>(value: Option<&'a Value>, empty: &'a Map<String, Value>) -> Option<&'a Map<String, Value>> {
    match value {
        None | Some(Value::Null) => Some(empty),
        Some(value) => value.as_object(),
    }
}

fn items(value: Option<&Value>) -> Option<&[Value]> {
    match value {
        None | Some(Value::Null) => Some(&[]),
        Some(value) => value.as_array().map(Vec::as_slice),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::builtin;

    fn between(old: Value, new: Value) -> Difference {
        Difference::between(&builtin::of("", "v1", "Pod").unwrap(), &old, &new)
    }

    #[test]
    fn new_values_are_added_with_their_children() {
        let difference = between(
            json!({"spec": {"containers": null}}),
            json!({"spec": {"containers": [{"name": "a", "ports": [{"containerPort": 80}], "args": ["x"]}]}, "metadata": {"labels": {"k": "v"}, "finalizers": ["s"]}}),
        );

        assert_eq!(
            difference.added.to_json(),
            json!({
                "f:spec": {"f:containers": {"k:{\"name\":\"a\"}": {
                    ".": {}, "f:name": {}, "f:args": {},
                    "f:ports": {".": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}},
                }}},
                "f:metadata": {".": {}, "f:labels": {".": {}, "f:k": {}}, "f:finalizers": {".": {}, "v:\"s\"": {}}},
            })
        );
        assert!(difference.removed.is_empty() && difference.modified.is_empty());
    }

    #[test]
    fn modified_and_removed_fields_are_exact() {
        let old = json!({"spec": {"containers": [{"name": "a", "image": "1"}, {"name": "b"}], "nodeSelector": {"p": "1"}}, "metadata": {"labels": {"k": "v"}}});
        let new = json!({"spec": {"containers": [{"name": "a", "image": "2"}], "nodeSelector": {"p": "2"}}, "metadata": {"labels": {}}});
        let difference = between(old, new);
        let modified =
            json!({"f:spec": {"f:containers": {"k:{\"name\":\"a\"}": {"f:image": {}}}, "f:nodeSelector": {}}});
        assert_eq!(difference.modified.to_json(), modified);
        let removed = json!({"f:spec": {"f:containers": {"k:{\"name\":\"b\"}": {".": {}, "f:name": {}}}}, "f:metadata": {"f:labels": {"f:k": {}}}});
        assert_eq!(difference.removed.to_json(), removed);
    }

    #[test]
    fn empty_map_is_a_leaf() {
        let labels = json!({"metadata": {"labels": {}}});
        assert_eq!(
            between(json!({"metadata": {}}), labels.clone()).added.to_json(),
            json!({"f:metadata": {"f:labels": {}}})
        );
        assert_eq!(between(labels.clone(), labels), Difference::default());
    }
}
