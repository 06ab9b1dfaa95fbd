//! Strategic merge patch: a merge patch in which lists merge by the keys that the schema declares.
//!
//! Supported directives are `$patch: replace|delete|merge` and `$retainKeys` inside a map, and `$setElementOrder/LIST`
//! and `$deleteFromPrimitiveList/LIST` next to a list.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{Kind, Patch, Schema};
use crate::gotext;

const DIRECTIVE: &str = "$patch";
const RETAIN: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder/";
const DELETE: &str = "$deleteFromPrimitiveList/";

/// The reason that a patch cannot be applied. The messages match Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A directive has an invalid format.
    #[error("{0}")]
    Malformed(&'static str),
    /// The patch cannot be merged into this object.
    #[error("{0}")]
    Unmergeable(String),
}

const BAD_ORDER: Error = Error::Malformed("invalid patch format of setElementOrder list");
const BAD_RETAIN: Error = Error::Malformed("invalid patch format of retainKeys");
const BAD_DELETE: Error = Error::Malformed("invalid patch format of primitive list");

/// Applies `patch` to `object` and returns the result.
///
/// # Errors
/// Fails if a directive is unknown or malformed, or a list item lacks its merge key.
pub fn apply(schema: &Schema, object: &Value, patch: &Value) -> Result<Value, Error> {
    let (Value::Object(fields), Value::Object(changes)) = (object, patch) else { return Ok(patch.clone()) };
    merge_map(Some(schema), fields.clone(), changes).map(Value::Object)
}

/// Returns the schema and patch strategy of a field.
fn field_strategy<'a>(schema: Option<&'a Schema>, name: &str) -> (Option<&'a Schema>, &'a Patch) {
    static REPLACE: Patch = Patch { merges: false, retains_keys: false, key: None };
    let Some(schema) = schema else { return (None, &REPLACE) };
    let patch = match &schema.kind {
        Kind::Struct(structure) => structure.field(name).map_or(&REPLACE, |field| &field.patch),
        _ => &REPLACE,
    };
    (schema.field(name), patch)
}

type MergeResult = Result<Map<String, Value>, Error>;

fn merge_map(schema: Option<&Schema>, mut fields: Map<String, Value>, patch: &Map<String, Value>) -> MergeResult {
    match patch.get(DIRECTIVE) {
        None => {}
        Some(Value::String(directive)) if directive == "replace" => {
            let mut replaced = patch.clone();
            replaced.remove(DIRECTIVE);
            return Ok(replaced);
        }
        Some(Value::String(directive)) if directive == "delete" => return Ok(Map::new()),
        Some(other) => return Err(unknown_directive(other, patch)),
    }

    if let Some(retained) = patch.get(RETAIN) {
        let retained: HashSet<&str> = retained.as_array().ok_or(BAD_RETAIN)?.iter().filter_map(Value::as_str).collect();
        let is_retained = |name: &String| retained.contains(name.as_str());
        let sets = |(name, value): (&String, &Value)| !value.is_null() && !name.starts_with('$') && !is_retained(name);
        if patch.iter().any(sets) {
            return Err(BAD_RETAIN);
        }
        fields.retain(|name, _| is_retained(name));
    }

    let mut ordered = HashSet::new();
    for (key, order) in patch {
        let Some(name) = key.strip_prefix(ORDER) else { continue };
        let order = order.as_array().ok_or(BAD_ORDER)?;
        ordered.insert(name);
        if let Some(list) = merge_ordered(schema, name, fields.get(name), patch.get(name), order)? {
            fields.insert(name.to_owned(), list.into());
        }
    }

    for (key, change) in patch {
        if key == RETAIN || key.starts_with(ORDER) || ordered.contains(key.as_str()) {
            continue;
        }

        if let Some(name) = key.strip_prefix(DELETE) {
            let deleted: HashSet<&Value> = change.as_array().ok_or(BAD_DELETE)?.iter().collect();
            if let Some(Value::Array(items)) = fields.get_mut(name) {
                items.retain(|item| !deleted.contains(item));
            }
            continue;
        }

        if change.is_null() {
            fields.remove(key);
            continue;
        }

        let (child, strategy) = field_strategy(schema, key);
        let merged = match (fields.remove(key), change) {
            (Some(Value::Object(original)), Value::Object(changes)) => {
                Some(merge_map(child, original, changes)?.into())
            }
            (Some(Value::Array(original)), Value::Array(changes)) if strategy.merges => {
                Some(merge_list(child, strategy, original, changes)?.into())
            }
            (Some(Value::Array(_)), Value::Array(changes)) => Some(changes.clone().into()),
            _ => without_directives(change),
        };
        if let Some(merged) = merged {
            fields.insert(key.clone(), merged);
        }
    }

    Ok(fields)
}

/// Strips directives and nulls (which mean deletion) from a patch value that has nothing to merge into.
fn without_directives(patch: &Value) -> Option<Value> {
    match patch {
        Value::Object(fields) if fields.contains_key(DIRECTIVE) => None,
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !value.is_null());
            let stripped = fields.filter_map(|(name, value)| Some((name.clone(), without_directives(value)?)));
            Some(Value::Object(stripped.collect()))
        }
        Value::Array(items) => Some(items.iter().filter_map(without_directives).collect()),
        other => Some(other.clone()),
    }
}

/// Merges a list that has a `$setElementOrder` directive. Returns `None` if neither side has the list.
fn merge_ordered(
    schema: Option<&Schema>,
    name: &str,
    original: Option<&Value>,
    change: Option<&Value>,
    order: &[Value],
) -> Result<Option<Vec<Value>>, Error> {
    let list = |value: Option<&Value>| match value {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Array(items)) => Ok(Some(items.clone())),
        Some(other) => {
            Err(Error::Unmergeable(format!("expected a []interface {{}}, but received a {}", go_type(other))))
        }
    };
    let original = list(original)?;
    let change = list(change)?;
    let (child, strategy) = field_strategy(schema, name);
    let key = strategy.key.as_deref();
    if let Some(change) = &change {
        check_order(change, order, key)?;
    }

    let server = positions(original.iter().flatten(), key);
    let merged = match (original, change) {
        (None, None) => return Ok(None),
        (Some(original), None) => original,
        (None, Some(change)) => change.iter().filter_map(without_directives).collect(),
        (Some(original), Some(change)) if strategy.merges => merge_list(child, strategy, original, &change)?,
        (Some(_), Some(change)) => change,
    };
    normalize_order(merged, &positions(order, key), &server, key).map(Some)
}

/// Rejects a patch whose items are not in the order of its `$setElementOrder` directive.
fn check_order(change: &[Value], order: &[Value], key: Option<&str>) -> Result<(), Error> {
    if order.is_empty() || change.is_empty() {
        return Ok(());
    }

    let mut remaining = order.iter();
    for item in change.iter().filter(|item| item.get(DIRECTIVE).is_none()) {
        let id = merge_key_value(item, key)?.clone();
        let mut found = false;
        for other in remaining.by_ref() {
            if *merge_key_value(other, key)? == id {
                found = true;
                break;
            }
        }

        if !found {
            let change = gotext::plain(&Value::from(change));
            let order = gotext::plain(&Value::from(order));
            let list = ORDER.trim_end_matches('/');
            return Err(Error::Unmergeable(format!(
                "The order in patch list:\n{change}\n doesn't match {list} list:\n{order}\n"
            )));
        }
    }

    Ok(())
}

fn merge_list(
    items: Option<&Schema>,
    strategy: &Patch,
    mut original: Vec<Value>,
    changes: &[Value],
) -> Result<Vec<Value>, Error> {
    let Some(sample) = original.first().or(changes.first()) else { return Ok(original) };
    if !sample.is_object() {
        let server = positions(&original, None);
        let mut seen = HashSet::new();
        let merged = original.iter().chain(changes).filter(|item| seen.insert(*item)).cloned().collect();
        return normalize_order(merged, &positions(changes, None), &server, None);
    }

    let items = items.and_then(Schema::items);
    let key = strategy.key.as_deref().unwrap_or_default();
    if key.is_empty() {
        let name = items.map(|items| items.go.rsplit('.').next().unwrap_or_default()).unwrap_or_default();
        return Err(Error::Unmergeable(format!("cannot merge lists without merge key for {name}")));
    }

    let mut replaces = false;
    let mut deleted = HashSet::new();
    let mut plain = Vec::new();
    for change in changes {
        let Value::Object(fields) = change else {
            return Err(Error::Unmergeable(format!(
                "expected a map[string]interface {{}}, but received a {}",
                go_type(change)
            )));
        };

        match fields.get(DIRECTIVE) {
            None => plain.push(change),
            Some(Value::String(directive)) if directive == "delete" => {
                deleted.insert(merge_key_value(change, Some(key))?);
            }
            Some(Value::String(directive)) if directive == "replace" => replaces = true,
            Some(Value::String(directive)) if directive == "merge" => {
                return Err(Error::Unmergeable("merging lists cannot yet be specified in the patch".into()));
            }
            Some(other) => return Err(unknown_directive(other, fields)),
        }
    }

    if replaces {
        return Ok(plain.into_iter().cloned().collect());
    }

    original.retain(|item| item.get(key).is_none_or(|id| !deleted.contains(id)));
    let server = positions(&original, Some(key));
    let mut added = HashMap::new();
    let mut merged = original;
    for change in &plain {
        let id = merge_key_value(change, Some(key))?;
        match server.get(id).or_else(|| added.get(id)) {
            Some(&index) => {
                let item = &mut merged[index];
                if let (Value::Object(fields), Value::Object(changes)) = (item.take(), change) {
                    *item = merge_map(items, fields, changes)?.into();
                }
            }
            None => {
                let Some(item) = without_directives(change) else { continue };
                if let Some(id) = item.get(key) {
                    added.entry(id.clone()).or_insert(merged.len());
                }
                merged.push(item);
            }
        }
    }

    normalize_order(merged, &positions(plain, Some(key)), &server, Some(key))
}

/// Returns the item's merge key value, or the item itself in a list of primitives.
fn merge_key_value<'a>(item: &'a Value, key: Option<&str>) -> Result<&'a Value, Error> {
    let Some(key) = key else { return Ok(item) };
    item.get(key).ok_or_else(|| {
        Error::Unmergeable(format!("map: {} does not contain declared merge key: {key}", gotext::plain(item)))
    })
}

/// Maps each [`merge_key_value`] to the index of the first item that has it.
fn positions<'a>(items: impl IntoIterator<Item = &'a Value>, key: Option<&str>) -> HashMap<Value, usize> {
    let mut positions = HashMap::new();
    for (index, item) in items.into_iter().enumerate() {
        if let Some(id) = key.map_or(Some(item), |key| item.get(key)) {
            positions.entry(id.clone()).or_insert(index);
        }
    }
    positions
}

/// Sorts the items listed in `order` accordingly, and interleaves the others at their original positions in `server`.
fn normalize_order(
    items: Vec<Value>,
    order: &HashMap<Value, usize>,
    server: &HashMap<Value, usize>,
    key: Option<&str>,
) -> Result<Vec<Value>, Error> {
    let mut patched = Vec::new();
    let mut server_only = Vec::new();
    for item in items {
        let id = merge_key_value(&item, key)?;
        let server_index = server.get(id).copied();
        match order.get(id).copied() {
            Some(index) => patched.push((index, server_index, item)),
            None => server_only.push((server_index.unwrap_or(usize::MAX), server_index, item)),
        }
    }

    patched.sort_by_key(|(index, ..)| *index);
    server_only.sort_by_key(|(index, ..)| *index);

    let mut arranged = Vec::with_capacity(patched.len() + server_only.len());
    let mut patched = patched.into_iter().peekable();
    let mut server_only = server_only.into_iter().peekable();
    loop {
        let server_first = match (server_only.peek(), patched.peek()) {
            (None, None) => return Ok(arranged),
            (Some((_, Some(left), _)), Some((_, Some(right), _))) => left < right,
            (_, Some(_)) => false,
            (Some(_), None) => true,
        };
        arranged.extend(if server_first { server_only.next() } else { patched.next() }.map(|(.., item)| item));
    }
}

fn unknown_directive(directive: &Value, patch: &Map<String, Value>) -> Error {
    let map = gotext::plain(&Value::Object(patch.clone()));
    Error::Unmergeable(format!("unknown patch type: {} in map: {map}", gotext::plain(directive)))
}

/// Formats the value's `reflect.Type` as `%s`. `null` has no type.
fn go_type(value: &Value) -> &'static str {
    if value.is_null() { "%!s(<nil>)" } else { gotext::type_name(value) }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;
    use crate::schema::builtin;

    fn patched(object: &Value, patch: &Value) -> Result<Value, Error> {
        apply(&builtin::of("", "v1", "Pod").unwrap(), object, patch)
    }

    #[test]
    fn lists_merge_by_schema_and_directives() {
        let containers = |list: Value| json!({"spec": {"containers": list}});
        for (case, object, patch, expected) in [
            (
                "containers and ports merge by key with new items first, and args are replaced",
                containers(json!([{"name": "a", "args": ["x"], "ports": [{"containerPort": 1}]}, {"name": "b"}])),
                containers(json!([{"name": "n"}, {"name": "a", "args": ["y", "z"], "ports": [{"containerPort": 2}]}])),
                containers(
                    json!([{"name": "n"}, {"name": "a", "args": ["y", "z"], "ports": [{"containerPort": 2}, {"containerPort": 1}]}, {"name": "b"}]),
                ),
            ),
            (
                "an item is deleted",
                containers(json!([{"name": "a"}, {"name": "b"}])),
                containers(json!([{"name": "a", "$patch": "delete"}])),
                containers(json!([{"name": "b"}])),
            ),
            (
                "a list is replaced",
                containers(json!([{"name": "a", "image": "i"}, {"name": "b"}])),
                containers(json!([{"name": "a"}, {"$patch": "replace"}])),
                containers(json!([{"name": "a"}])),
            ),
            (
                "a map is replaced",
                json!({"metadata": {"labels": {"a": "1"}}}),
                json!({"metadata": {"labels": {"$patch": "replace", "b": "2"}}}),
                json!({"metadata": {"labels": {"b": "2"}}}),
            ),
            (
                "$setElementOrder reorders items, and server-only items keep their relative position",
                containers(json!([{"name": "a"}, {"name": "server"}, {"name": "b"}])),
                json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "n"}, {"name": "a"}], "containers": [{"name": "n"}]}}),
                containers(json!([{"name": "server"}, {"name": "b"}, {"name": "n"}, {"name": "a"}])),
            ),
            (
                "items are deleted from a primitive list",
                json!({"metadata": {"finalizers": ["f", "g"]}}),
                json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["f"]}}),
                json!({"metadata": {"finalizers": ["g"]}}),
            ),
            (
                "primitive lists with a merge strategy merge as sets",
                json!({"metadata": {"finalizers": ["f"]}}),
                json!({"metadata": {"finalizers": ["g", "f"]}}),
                json!({"metadata": {"finalizers": ["g", "f"]}}),
            ),
            (
                "keys are retained",
                json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}}),
                json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"], "hostPath": {"path": "/"}}]}}),
                json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/"}}]}}),
            ),
            (
                "null deletes a key, and is dropped from new maps",
                json!({"metadata": {"labels": {"a": "1"}}}),
                json!({"metadata": {"labels": {"a": null}, "annotations": {"x": null, "y": "z"}}}),
                json!({"metadata": {"labels": {}, "annotations": {"y": "z"}}}),
            ),
        ] {
            assert_eq!(patched(&object, &patch), Ok(expected), "{case}");
        }
    }

    #[test]
    fn invalid_patches_have_upstream_messages() {
        let object = json!({"spec": {"containers": [{"name": "a"}]}});
        for (patch, message) in [
            (
                json!({"spec": {"containers": [{"image": "x"}]}}),
                "map: map[image:x] does not contain declared merge key: name",
            ),
            (
                json!({"spec": {"containers": [{"$patch": "explode", "name": "a"}]}}),
                "unknown patch type: explode in map: map[$patch:explode name:a]",
            ),
            (json!({"spec": {"$setElementOrder/containers": {}}}), "invalid patch format of setElementOrder list"),
            (json!({"spec": {"$retainKeys": ["volumes"], "hostname": "x"}}), "invalid patch format of retainKeys"),
        ] {
            assert_eq!(patched(&object, &patch).unwrap_err().to_string(), message);
        }
    }

    proptest! {
        #[test]
        fn patch_without_deletions_is_idempotent(
            original in prop::collection::btree_map("[a-d]", "[x-z]", 0..4),
            change in prop::collection::btree_map("[a-f]", "[x-z]", 0..4),
        ) {
            let pod = |images: &std::collections::BTreeMap<String, String>| {
                let list: Vec<Value> = images.iter().map(|(name, image)| json!({"name": name, "image": image})).collect();
                json!({"spec": {"containers": list}})
            };
            let patch = pod(&change);
            let once = patched(&pod(&original), &patch).unwrap();
            prop_assert_eq!(patched(&once, &patch).unwrap(), once.clone());
            let mut names: Vec<_> = once["spec"]["containers"].as_array().unwrap().iter().map(|c| c["name"].to_string()).collect();
            names.sort();
            names.dedup();
            prop_assert_eq!(names.len(), original.keys().chain(change.keys()).collect::<std::collections::BTreeSet<_>>().len());
        }
    }

    /// Merges containers with linear searches. A change without an image is a deletion.
    fn reference_merge(original: &[(u8, u8)], changes: &[(u8, Option<u8>)]) -> Vec<(u8, u8)> {
        let position = |list: &[(u8, u8)], name: u8| list.iter().position(|item| item.0 == name);
        let server: Vec<_> = original.iter().copied().filter(|item| !changes.contains(&(item.0, None))).collect();
        let updates: Vec<_> = changes.iter().filter_map(|&(name, image)| Some((name, image?))).collect();

        let mut merged = server.clone();
        for &update in &updates {
            match position(&merged, update.0) {
                Some(index) => merged[index] = update,
                None => merged.push(update),
            }
        }

        let (mut updated, mut others): (Vec<_>, Vec<_>) =
            merged.into_iter().partition(|item| position(&updates, item.0).is_some());
        updated.sort_by_key(|item| position(&updates, item.0));
        others.sort_by_key(|item| position(&server, item.0));

        let mut result = Vec::new();
        for item in updated {
            result.extend(others.extract_if(.., |other| position(&server, other.0) < position(&server, item.0)));
            result.push(item);
        }
        [result, others].concat()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn keyed_lists_merge_like_the_reference(
            original in vec((0..6u8, any::<u8>()), 0..8),
            changes in vec((0..8u8, any::<Option<u8>>()), 0..8),
        ) {
            let container = |&(name, image): &(u8, u8)| json!({"name": name, "image": image});
            let pod = |containers: Value| json!({"spec": {"containers": containers}});
            let patch = changes.iter().map(|&(name, image)| match image {
                Some(image) => container(&(name, image)),
                None => json!({"name": name, "$patch": "delete"}),
            });

            let actual = patched(&pod(original.iter().map(container).collect()), &pod(patch.collect()));
            prop_assert_eq!(actual, Ok(pod(reference_merge(&original, &changes).iter().map(container).collect())));
        }
    }
}
