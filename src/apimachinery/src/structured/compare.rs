//! Computes the fields that were added, modified or removed between two objects, at the granularity that the schema
//! defines.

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
        let mut difference = Self::default();
        difference.walk(Some(schema), Some(old), Some(new), &mut Vec::new());
        difference
    }

    fn walk(&mut self, schema: Option<&Schema>, old: Option<&Value>, new: Option<&Value>, path: &mut Vec<PathElement>) {
        if old == new {
            return;
        }

        let shape = shape(schema);
        match shape {
            Shape::Leaf => return self.leaf(old, new, path),
            Shape::Fields => {
                let empty = Map::new();
                let (Some(left), Some(right)) = (fields(old, &empty), fields(new, &empty)) else {
                    return self.leaf(old, new, path);
                };
                if left.is_empty() && right.is_empty() {
                    return self.leaf(old, new, path);
                }

                let mut names: Vec<&String> = left.keys().chain(right.keys()).collect();
                names.sort_unstable();
                names.dedup();
                for name in names {
                    path.push(PathElement::Field(name.clone()));
                    self.walk(schema.and_then(|schema| schema.field(name)), left.get(name), right.get(name), path);
                    path.pop();
                }
            }
            Shape::Keyed(_) | Shape::Values => {
                let (Some(left), Some(right)) = (items(old), items(new)) else { return self.leaf(old, new, path) };
                if left.is_empty() && right.is_empty() {
                    return self.leaf(old, new, path);
                }
                let (Some(left), Some(right)) =
                    (path_elements(shape, left, schema), path_elements(shape, right, schema))
                else {
                    return self.leaf(old, new, path);
                };
                self.items(schema.and_then(Schema::items), &group_items(left), &group_items(right), path);
            }
        }

        // Record the map or list itself, in addition to its children.
        match (old, new) {
            (None, Some(_)) => self.added.insert(path),
            (Some(_), None) => self.removed.insert(path),
            _ => {}
        }
    }

    fn items(
        &mut self,
        schema: Option<&Schema>,
        old: &ItemGroups<'_>,
        new: &ItemGroups<'_>,
        path: &mut Vec<PathElement>,
    ) {
        let find =
            |list: &ItemGroups<'_>, element: &PathElement| list.iter().position(|(existing, _)| existing == element);
        for (element, values) in old {
            path.push(element.clone());
            match find(new, element) {
                None => match values[..] {
                    [value] => self.walk(schema, Some(value), None, path),
                    _ => self.removed.insert(path),
                },
                Some(index) => match (&values[..], &new[index].1[..]) {
                    ([left], [right]) => self.walk(schema, Some(left), Some(right), path),
                    // Items with duplicate keys are compared as a single value.
                    (left, right) if left != right => self.modified.insert(path),
                    _ => {}
                },
            }

            path.pop();
        }

        for (element, values) in new.iter().filter(|(element, _)| find(old, element).is_none()) {
            path.push(element.clone());
            match values[..] {
                [value] => self.walk(schema, None, Some(value), path),
                _ => self.added.insert(path),
            }
            path.pop();
        }
    }

    fn leaf(&mut self, old: Option<&Value>, new: Option<&Value>, path: &[PathElement]) {
        match (old, new) {
            (None, Some(_)) => self.added.insert(path),
            (Some(_), None) => self.removed.insert(path),
            _ => self.modified.insert(path),
        }
    }
}

type ItemGroups<'a> = Vec<(PathElement, Vec<&'a Value>)>;

/// Groups the items that have the same path element.
fn group_items(items: Vec<(PathElement, &Value)>) -> ItemGroups<'_> {
    let mut groups: ItemGroups<'_> = Vec::with_capacity(items.len());
    for (element, value) in items {
        match groups.iter_mut().find(|(existing, _)| *existing == element) {
            Some((_, values)) => values.push(value),
            None => groups.push((element, vec![value])),
        }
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
