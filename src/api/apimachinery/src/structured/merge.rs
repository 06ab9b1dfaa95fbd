//! Schema-aware operations on objects: merging two of them, listing field paths, and removing field paths.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{
    set::{FieldSet, PathElement},
    shape::{Shape, path_elements, shape},
};
use crate::schema::Schema;

/// Merges `config` into `live`. Maps merge by field, associative lists by item, and everything else is replaced.
pub fn merge(schema: Option<&Schema>, live: &Value, config: &Value) -> Value {
    let shape = shape(schema);
    match (shape, live, config) {
        (Shape::Fields, Value::Object(existing), Value::Object(changes)) => {
            let mut merged = existing.clone();
            for (name, change) in changes {
                let child = schema.and_then(|schema| schema.field(name));
                let value = match existing.get(name) {
                    Some(existing) => merge(child, existing, change),
                    None => change.clone(),
                };
                merged.insert(name.clone(), value);
            }
            Value::Object(merged)
        }
        (Shape::Fields, Value::Object(existing), Value::Null) if !existing.is_empty() => live.clone(),
        (Shape::Keyed(_) | Shape::Values, Value::Array(existing), Value::Array(changes)) => {
            match (path_elements(shape, existing, schema), path_elements(shape, changes, schema)) {
                (Some(existing), Some(changes)) => {
                    merge_items(schema.and_then(Schema::items), &existing, &changes).into()
                }
                _ => config.clone(),
            }
        }
        (Shape::Keyed(_) | Shape::Values, Value::Array(existing), Value::Null) if !existing.is_empty() => live.clone(),
        _ => config.clone(),
    }
}

/// Merges two associative lists in the order of `changes`. Items that only `live` has keep their relative positions.
fn merge_items(
    schema: Option<&Schema>,
    live: &[(PathElement, &Value)],
    changes: &[(PathElement, &Value)],
) -> Vec<Value> {
    // In reverse, so that the first of several items with the same key wins.
    let live_items: HashMap<&PathElement, &Value> = live.iter().rev().map(|(element, item)| (element, *item)).collect();
    let changed: HashSet<&PathElement> = changes.iter().map(|(element, _)| element).collect();
    let merged = |element: &PathElement, change: &Value| match live_items.get(element) {
        Some(live) => merge(schema, live, change),
        None => change.clone(),
    };

    let mut shared =
        changes.iter().map(|(element, _)| element).filter(|element| live_items.contains_key(element)).peekable();
    let mut left = live.iter().peekable();
    let mut right = changes.iter().peekable();
    let mut out = Vec::with_capacity(live.len() + changes.len());
    loop {
        match (left.peek(), right.peek()) {
            (None, None) => return out,
            (Some((live_element, _)), Some((config_element, change))) if live_element == config_element => {
                out.push(merged(config_element, change));
                left.next();
                right.next();
                shared.next();
            }
            // The item is in both lists but out of order. It is emitted later, at its position in `changes`.
            (Some((live_element, _)), Some(_))
                if changed.contains(live_element) && shared.peek().is_some_and(|next| *next != live_element) =>
            {
                left.next();
            }
            (Some((live_element, value)), _) if !changed.contains(live_element) => {
                out.push((*value).clone());
                left.next();
            }
            (Some(_), None) => {
                left.next();
            }
            (_, Some((element, change))) => {
                out.push(merged(element, change));
                right.next();
                if shared.peek() == Some(&element) {
                    shared.next();
                }
            }
        }
    }
}

/// Returns the paths of all fields that are set in `object`.
pub fn field_paths(schema: &Schema, object: &Value) -> FieldSet {
    let mut set = FieldSet::default();
    collect(Some(schema), object, &mut Vec::new(), &mut set);
    set
}

fn collect(schema: Option<&Schema>, value: &Value, path: &mut Vec<PathElement>, set: &mut FieldSet) {
    let shape = shape(schema);
    match (shape, value) {
        (Shape::Fields, Value::Object(fields)) => {
            for (name, value) in fields {
                path.push(PathElement::Field(name.clone()));
                collect(schema.and_then(|schema| schema.field(name)), value, path, set);
                let is_declared = schema.is_some_and(|schema| is_declared(schema, name));
                if !is_declared || value.is_null() || value.as_object().is_some_and(Map::is_empty) {
                    set.insert(path);
                }
                path.pop();
            }
        }
        (Shape::Keyed(_) | Shape::Values, Value::Array(items)) => {
            for (element, value) in path_elements(shape, items, schema).into_iter().flatten() {
                path.push(element);
                if matches!(shape, Shape::Keyed(_)) {
                    collect(schema.and_then(Schema::items), value, path, set);
                }
                set.insert(path);
                path.pop();
            }
        }
        (Shape::Keyed(_) | Shape::Values | Shape::Fields, Value::Null) => {}
        _ => set.insert(path),
    }
}

fn is_declared(schema: &Schema, name: &str) -> bool {
    match &schema.kind {
        crate::schema::Kind::Struct(structure) => structure.field(name).is_some(),
        _ => false,
    }
}

/// Returns `value` with `paths` removed. A map or list that becomes empty is replaced by `null`.
pub fn remove_paths(schema: Option<&Schema>, value: &Value, paths: &FieldSet) -> Value {
    let shape = shape(schema);
    match (shape, value) {
        (Shape::Fields, Value::Object(fields)) => {
            let remaining = fields.iter().filter_map(|(name, value)| {
                let element = PathElement::Field(name.clone());
                if paths.has(&element) {
                    return None;
                }
                let child = schema.and_then(|schema| schema.field(name));
                let value = match paths.child(&element) {
                    Some(paths) if !paths.is_empty() => remove_paths(child, value, paths),
                    _ => value.clone(),
                };
                Some((name.clone(), value))
            });
            let remaining: Map<String, Value> = remaining.collect();
            if remaining.is_empty() { Value::Null } else { remaining.into() }
        }
        (Shape::Keyed(_) | Shape::Values, Value::Array(items)) => {
            let Some(items) = path_elements(shape, items, schema) else { return value.clone() };
            let remaining = items.into_iter().filter(|(element, _)| !paths.has(element));
            let remaining: Vec<Value> = remaining
                .map(|(element, value)| match paths.child(&element) {
                    Some(paths) if !paths.is_empty() => remove_paths(schema.and_then(Schema::items), value, paths),
                    _ => value.clone(),
                })
                .collect();
            if remaining.is_empty() { Value::Null } else { remaining.into() }
        }
        (Shape::Leaf, Value::Array(_) | Value::Object(_)) => Value::Null,
        _ => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;
    use crate::schema::builtin;

    #[test]
    fn merged_items_follow_config_order_and_others_keep_their_position() {
        let pod = builtin::of("", "v1", "Pod").unwrap();
        let with_containers = |names: &[&str]| {
            let list: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
            json!({"spec": {"containers": list}})
        };

        for (live, config, expected) in [
            (&["a", "b"][..], &["c"][..], &["a", "b", "c"][..]),
            (&["a", "b", "c"], &["c", "a"], &["b", "c", "a"]),
            (&["a", "x", "b"], &["b", "n", "a"], &["x", "b", "n", "a"]),
            (&[], &["a"], &["a"]),
            (&["a", "b"], &["a"], &["a", "b"]),
        ] {
            assert_eq!(
                merge(Some(&pod), &with_containers(live), &with_containers(config)),
                with_containers(expected),
                "{live:?} with {config:?}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn items_merge_into_the_first_live_item_with_their_key(
            live in vec("[a-f]", 0..8),
            applied in prop::sample::subsequence(vec!["a", "b", "c", "d", "x"], 0..5).prop_shuffle(),
        ) {
            let live: Vec<_> = live.iter().zip(0..).map(|(name, image)| json!({"name": name, "image": image})).collect();
            let config: Vec<_> = applied.iter().map(|name| json!({"name": name})).collect();
            let is_applied = |item: &&Value| applied.iter().any(|name| item["name"] == *name);
            let expected: (Vec<_>, Vec<_>) = (
                config.iter().map(|new| live.iter().find(|item| item["name"] == new["name"]).unwrap_or(new)).collect(),
                live.iter().filter(|item| !is_applied(item)).collect(),
            );

            let pod = builtin::of("", "v1", "Pod").unwrap();
            let merged = merge(pod.field("spec").unwrap().field("containers"), &json!(live), &json!(config));
            prop_assert_eq!(merged.as_array().unwrap().iter().partition(is_applied), expected);
        }
    }
}
