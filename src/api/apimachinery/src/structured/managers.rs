//! Field ownership in `metadata.managedFields`. A create or update takes ownership of the fields that it changes. An
//! apply owns exactly the fields in its configuration, releases those that it omits, and conflicts if it would change a
//! field that another manager owns.
//!
//! Server-managed metadata (name, timestamps, resource version) has no owner. Neither do the fields that the endpoint
//! cannot change: `status` for most requests, and `spec` for the status subresource.

use std::{collections::HashSet, sync::LazyLock};

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{
    compare::Difference,
    encoded_set::EncodedSet,
    merge::{field_paths, merge, remove_paths},
    set::FieldSet,
    validate::validate,
};
use crate::{
    gotext,
    json::array_field,
    meta,
    schema::{Schema, decode::zero},
};

/// The maximum number of `Update` entries. Beyond it, the oldest are merged into one.
const MAX_UPDATE_MANAGERS: usize = 10;
/// The manager name of the merged entry.
const ANCIENT_CHANGES: &str = "ancient-changes";
/// The manager that owns the fields that an object had before ownership was tracked.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The write whose field ownership is being tracked.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The schema of the object.
    pub schema: &'a Schema,
    /// The `apiVersion` of the request.
    pub api_version: &'a str,
    /// The subresource being written, if any.
    pub subresource: Option<&'a str>,
    /// The field manager name.
    pub manager: &'a str,
    /// The time to record in the manager's entry.
    pub now: Timestamp,
}

/// The result of a successful apply.
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyResult {
    /// The merged object, with updated `managedFields`.
    pub object: Value,
    /// Whether anything other than `managedFields` differs from the live object.
    pub changed: bool,
}

/// A field that the apply would change but another manager owns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    /// The owner, formatted for messages: `"one"` or `"two" using apps/v1`.
    pub manager: String,
    /// The field path, such as `.spec.replicas`.
    pub path: String,
}

/// The reason that an apply is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The apply would change fields that other managers own.
    #[error("{}", conflict_message(.0))]
    Conflicts(Vec<Conflict>),
    /// The configuration sets `metadata.managedFields`.
    #[error("metadata.managedFields must be nil")]
    ManagedFieldsSet,
    /// The configuration does not match the schema.
    #[error("{0}")]
    SchemaMismatch(String),
}

fn conflict_message(conflicts: &[Conflict]) -> String {
    if let [conflict] = conflicts {
        return format!("Apply failed with 1 conflict: conflict with {}: {}", conflict.manager, conflict.path);
    }

    let mut lines: Vec<String> = Vec::new();
    let mut manager = "";
    for conflict in conflicts {
        if conflict.manager != manager {
            manager = &conflict.manager;
            lines.push(format!("conflicts with {manager}:"));
        }
        lines.push(format!("- {}", conflict.path));
    }
    format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
}

/// One entry of `managedFields`.
#[derive(Debug, Clone, PartialEq)]
struct Entry {
    manager: String,
    operation: String,
    api_version: String,
    subresource: String,
    time: String,
    fields: EncodedSet,
}

impl Entry {
    fn new(request: &Request<'_>, manager: &str, operation: &str, fields: &FieldSet) -> Self {
        Self {
            manager: manager.to_owned(),
            operation: operation.to_owned(),
            api_version: request.api_version.to_owned(),
            subresource: request.subresource.unwrap_or_default().to_owned(),
            time: meta::time(request.now),
            fields: fields.into(),
        }
    }

    fn from_json(mut value: Value) -> Option<Self> {
        let fields = EncodedSet::from_json(value.get_mut("fieldsV1").map(Value::take).unwrap_or_default());
        let mut text = |field: &str| match value.get_mut(field) {
            Some(Value::String(text)) => std::mem::take(text),
            _ => String::new(),
        };
        let operation = text("operation");
        (!operation.is_empty()).then(|| Self {
            manager: text("manager"),
            operation,
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: text("time"),
            fields,
        })
    }

    fn into_json(self) -> Value {
        let fields = [
            ("apiVersion", Some(self.api_version.into())),
            ("fieldsType", Some("FieldsV1".into())),
            ("fieldsV1", Some(self.fields.into_json())),
            ("manager", Some(self.manager.into())),
            ("operation", Some(self.operation.into())),
            ("subresource", (!self.subresource.is_empty()).then(|| self.subresource.into())),
            ("time", (!self.time.is_empty()).then(|| self.time.into())),
        ];
        fields.into_iter().filter_map(|(name, value): (&str, Option<Value>)| Some((name, value?))).collect()
    }

    /// Canonicalizes the field set, and drops its malformed keys.
    fn normalized(self) -> Self {
        Self { fields: (&self.fields.decode()).into(), ..self }
    }

    /// The order of the entries in `managedFields`.
    fn sort_key(&self) -> [&str; 5] {
        [&self.operation, &self.time, &self.manager, &self.api_version, &self.subresource]
    }

    fn belongs_to(&self, request: &Request<'_>, operation: &str) -> bool {
        self.manager == request.manager
            && self.operation == operation
            && self.subresource == request.subresource.unwrap_or_default()
            // An applier has one entry across all API versions.
            && (operation == "Apply" || self.api_version == request.api_version)
    }

    /// Formats the manager for conflict messages.
    fn description(&self) -> String {
        let mut description = gotext::quote(&self.manager);
        if !self.subresource.is_empty() {
            description.push_str(&format!(" with subresource {}", gotext::quote(&self.subresource)));
        }
        if self.operation == "Update" {
            description.push_str(&format!(" using {}", self.api_version));
        }
        description
    }
}

/// Records the manager as the owner of every field set in a new object.
pub fn create(request: &Request<'_>, object: &mut Value) {
    meta::remove(object, "managedFields");
    let entries = take_ownership(request, Vec::new(), &zero(request.schema), object, request.manager);
    write_entries(object, entries);
}

/// Records the manager as the owner of the fields that it changed. An object whose `managedFields` were never set, or
/// were cleared, stays untracked.
pub fn update(request: &Request<'_>, object: &mut Value, old: &Value) {
    let stored = old["metadata"].get("managedFields");
    let submitted = meta::remove(object, "managedFields").unwrap_or_default();
    let is_blank = |entry: &Value| entry.as_object().is_some_and(Map::is_empty);
    if submitted.as_array().is_some_and(|list| !list.is_empty() && list.iter().all(is_blank)) {
        return;
    }

    let mut current = if stored == Some(&submitted) {
        parse_entries(submitted).collect()
    } else if request.subresource.is_none() {
        parse_entries(submitted).map(Entry::normalized).collect()
    } else {
        Vec::new()
    };
    if current.is_empty() {
        current.extend(parse_entries(stored.cloned().unwrap_or_default()));
    }
    if current.is_empty() {
        return;
    }

    // `managedFields` itself appears as removed from `old`, which is harmless because it has no owner.
    let mut entries = take_ownership(request, current, old, object, request.manager);
    if request.subresource == Some("scale") && object.pointer("/spec/replicas") == Some(&json!(0)) {
        // A Scale omits `replicas: 0`, so no manager owns the field afterwards.
        let replicas = FieldSet::from_paths(&[&["spec", "replicas"]]);
        for entry in &mut entries {
            entry.fields.remove(&replicas);
        }
        entries.retain(|entry| !entry.fields.is_empty());
    }
    write_entries(object, entries);
}

/// Like [`super::apply`], but without the handling of kubectl's last-applied annotation.
///
/// # Errors
/// Fails if `config` does not match the schema or, without `force`, changes fields that other managers own.
pub(super) fn apply_config(
    request: &Request<'_>,
    live: Option<&Value>,
    config: &Value,
    force: bool,
) -> Result<ApplyResult, ApplyError> {
    if config.pointer("/metadata/managedFields").is_some_and(|fields| !fields.is_null()) {
        return Err(ApplyError::ManagedFieldsSet);
    }

    validate(request.schema, config).map_err(ApplyError::SchemaMismatch)?;
    let empty = zero(request.schema);
    let mut before = live.cloned().unwrap_or_else(|| empty.clone());
    let stored = meta::remove(&mut before, "managedFields").unwrap_or_default();
    let mut entries: Vec<Entry> = parse_entries(stored).map(Entry::normalized).collect();
    if entries.is_empty() && live.is_some() {
        entries = take_ownership(request, entries, &empty, &before, BEFORE_FIRST_APPLY);
    }

    let desired = field_paths(request.schema, config).recursive_difference(ignored_fields(request.subresource));
    let previous =
        entries.iter().position(|entry| entry.belongs_to(request, "Apply")).map(|index| entries.remove(index));
    let merged = merge(Some(request.schema), &before, config);
    let mut object = match &previous {
        Some(previous) if !previous.fields.is_empty() => {
            prune(request.schema, &merged, &previous.fields.decode(), &desired, &entries)
        }
        _ => merged,
    };

    let difference = compare(request, &before, &object);
    let changed_fields = difference.added.union(&difference.modified);
    let mut conflicts = Vec::new();
    entries.sort_by(|left, right| {
        let key = |entry: &Entry| {
            (entry.manager.clone(), entry.operation.clone(), entry.api_version.clone(), entry.subresource.clone())
        };
        key(left).cmp(&key(right))
    });

    for entry in &mut entries {
        let conflict = entry.fields.decode().intersection(&changed_fields);
        let manager = entry.description();
        conflicts.extend(conflict.paths().into_iter().map(|path| Conflict { manager: manager.clone(), path }));
        entry.fields.remove(&conflict);
        entry.fields.remove(&difference.removed);
    }

    if !force && !conflicts.is_empty() {
        return Err(ApplyError::Conflicts(conflicts));
    }
    entries.retain(|entry| !entry.fields.is_empty());

    let changed = object != before;
    let fields = desired.difference(&SERVER_MANAGED_FIELDS);
    if !fields.is_empty() {
        let mut entry = Entry::new(request, request.manager, "Apply", &fields);
        if !changed {
            entry.time = previous.map(|previous| previous.time).unwrap_or_default();
        }
        entries.push(entry);
    }

    write_entries(&mut object, entries);
    Ok(ApplyResult { object, changed })
}

/// Removes the fields that the applier owned exclusively and no longer specifies.
fn prune(schema: &Schema, merged: &Value, last: &FieldSet, desired: &FieldSet, others: &[Entry]) -> Value {
    let named = |set: &FieldSet| set.with_named_fields(Some(schema));
    let remove = |paths: &FieldSet| remove_paths(Some(schema), merged, paths);
    let last = named(last);
    let all = named(&field_paths(schema, merged));
    // Remove everything that the applier owned, then add back the fields that are still owned or were never owned.
    let pruned = remove(&last);
    let managed = others.iter().fold(desired.clone(), |managed, entry| managed.union(&entry.fields.decode()));
    let retained = named(&field_paths(schema, &pruned)).union(&named(&managed));
    let pruned = remove(&all.clone().difference(&retained));
    let removed = all.difference(&named(&field_paths(schema, &pruned)));
    remove(&removed.intersection(&last))
}

/// Returns the entries after `manager` has changed `old` to `new`.
fn take_ownership(
    request: &Request<'_>,
    mut entries: Vec<Entry>,
    old: &Value,
    new: &Value,
    manager: &str,
) -> Vec<Entry> {
    let difference = compare(request, old, new);
    let changed = difference.added.union(&difference.modified);
    for entry in &mut entries {
        entry.fields.remove(&changed);
        entry.fields.remove(&difference.removed);
    }

    entries.retain(|entry| !entry.fields.is_empty());
    let owned = changed.difference(&SERVER_MANAGED_FIELDS);
    if !owned.is_empty() {
        let request = Request { manager, ..*request };
        match entries.iter_mut().find(|entry| entry.belongs_to(&request, "Update")) {
            Some(entry) => {
                entry.fields.add(&owned);
                entry.time = meta::time(request.now);
            }
            None => entries.push(Entry::new(&request, manager, "Update", &owned)),
        }
    }

    merge_oldest(&mut entries);
    entries
}

/// Compares only the fields that the request's endpoint can change.
fn compare(request: &Request<'_>, old: &Value, new: &Value) -> Difference {
    let Difference { added, modified, removed } = Difference::between(request.schema, old, new);
    let ignored_fields = ignored_fields(request.subresource);
    Difference {
        added: added.recursive_difference(ignored_fields),
        modified: modified.recursive_difference(ignored_fields),
        removed: removed.recursive_difference(ignored_fields),
    }
}

fn parse_entries(managed_fields: Value) -> impl Iterator<Item = Entry> {
    let list = if let Value::Array(list) = managed_fields { list } else { Vec::new() };
    list.into_iter().filter_map(Entry::from_json)
}

fn write_entries(object: &mut Value, mut entries: Vec<Entry>) {
    entries.sort_by(|left, right| left.sort_key().cmp(&right.sort_key()));
    if entries.is_empty() {
        meta::remove(object, "managedFields");
    } else {
        meta::set(object, "managedFields", entries.into_iter().map(Entry::into_json).collect::<Vec<_>>());
    }
}

/// Merges the oldest `Update` entries so that at most [`MAX_UPDATE_MANAGERS`] remain.
fn merge_oldest(entries: &mut Vec<Entry>) {
    let mut updaters: Vec<usize> = (0..entries.len()).filter(|index| entries[*index].operation == "Update").collect();
    if updaters.len() <= MAX_UPDATE_MANAGERS {
        return;
    }

    updaters.sort_by(|left, right| entries[*left].time.cmp(&entries[*right].time));
    let oldest: Vec<usize> = updaters[..=updaters.len() - MAX_UPDATE_MANAGERS].to_vec();
    let mut merged = entries[oldest[0]].clone();
    merged.manager = ANCIENT_CHANGES.into();
    merged.subresource.clear();
    for index in &oldest {
        merged.fields.add(&entries[*index].fields.decode());
        merged.time = merged.time.max(entries[*index].time.clone());
    }

    let oldest: HashSet<usize> = oldest.into_iter().collect();
    let mut index = 0;
    entries.retain(|_| {
        index += 1;
        !oldest.contains(&(index - 1))
    });
    entries.push(merged);
}

/// Returns the fields that a write to `subresource` (or to the main resource) cannot own.
fn ignored_fields(subresource: Option<&str>) -> &'static FieldSet {
    static FOR_STATUS: LazyLock<FieldSet> = LazyLock::new(|| {
        FieldSet::from_paths(&[&["spec"], &["metadata", "deletionTimestamp"], &["metadata", "ownerReferences"]])
    });
    static FOR_MAIN_RESOURCE: LazyLock<FieldSet> = LazyLock::new(|| FieldSet::from_paths(&[&["status"]]));
    static NONE: LazyLock<FieldSet> = LazyLock::new(FieldSet::default);

    match subresource {
        Some("status") => &FOR_STATUS,
        Some("approval" | "finalize" | "scale" | "ephemeralcontainers" | "resize" | "binding") => &NONE,
        _ => &FOR_MAIN_RESOURCE,
    }
}

/// The fields that never have an owner.
static SERVER_MANAGED_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::from_paths(&[
        &["apiVersion"],
        &["kind"],
        &["metadata"],
        &["metadata", "name"],
        &["metadata", "namespace"],
        &["metadata", "creationTimestamp"],
        &["metadata", "selfLink"],
        &["metadata", "uid"],
        &["metadata", "clusterName"],
        &["metadata", "generation"],
        &["metadata", "managedFields"],
        &["metadata", "resourceVersion"],
    ])
});

/// Returns whether two objects are equal regardless of when they were written, that is, except for `resourceVersion`
/// and the times in `managedFields`.
pub fn equal_except_times(left: &Value, right: &Value) -> bool {
    fn equal_except(left: &Value, right: &Value, skipped: &[&str]) -> bool {
        let (Value::Object(left), Value::Object(right)) = (left, right) else { return left == right };
        let is_compared = |(name, _): &(&String, &Value)| !skipped.contains(&name.as_str());
        // In reverse, because `status` sorts last and changes most often.
        left.iter().rev().filter(is_compared).eq(right.iter().rev().filter(is_compared))
    }

    let [left_entries, right_entries] = [left, right].map(|object| array_field(&object["metadata"], "managedFields"));
    equal_except(left, right, &["metadata"])
        && equal_except(&left["metadata"], &right["metadata"], &["resourceVersion", "managedFields"])
        && left_entries.len() == right_entries.len()
        && left_entries.iter().zip(right_entries).all(|(left, right)| equal_except(left, right, &["time"]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{apply_config as apply, *};
    use crate::schema::builtin;

    struct Cluster {
        schema: Schema,
        object: Option<Value>,
    }

    impl Cluster {
        fn of(group: &str, kind: &str) -> Self {
            Self { schema: builtin::of(group, "v1", kind).unwrap(), object: None }
        }

        fn request<'a>(&'a self, manager: &'a str) -> Request<'a> {
            let now = "2026-01-01T00:00:00Z".parse().unwrap();
            Request { schema: &self.schema, api_version: "v1", subresource: None, manager, now }
        }

        fn apply_as(&mut self, manager: &str, config: Value, force: bool) -> Result<(), ApplyError> {
            let mut applied = apply(&self.request(manager), self.object.as_ref(), &config, force)?.object;
            meta::set(&mut applied, "uid", "u");
            self.object = Some(applied);
            Ok(())
        }

        fn update_as(&mut self, manager: &str, change: impl FnOnce(&mut Value)) {
            let old = self.object.clone().unwrap();
            let mut new = old.clone();
            change(&mut new);
            update(&self.request(manager), &mut new, &old);
            self.object = Some(new);
        }

        fn owned(&self) -> BTreeMap<String, Value> {
            let entries = read_entries(self.object.as_ref().unwrap());
            entries.iter().map(|entry| (entry.manager.clone(), entry.fields.decode().to_json())).collect()
        }

        fn data(&self) -> Value {
            self.object.as_ref().unwrap()["data"].clone()
        }
    }

    fn read_entries(object: &Value) -> Vec<Entry> {
        parse_entries(object["metadata"]["managedFields"].clone()).collect()
    }

    #[test]
    fn comparison_ignores_only_write_times() {
        let object = json!({"data": {"a": "1"}, "metadata": {"name": "c", "resourceVersion": "1",
            "managedFields": [{"manager": "m", "time": "2026-01-01T00:00:00Z"}]}});
        for (pointer, is_equal) in [
            ("/metadata/resourceVersion", true),
            ("/metadata/managedFields/0/time", true),
            ("/metadata/managedFields/0/manager", false),
            ("/metadata/managedFields", false),
            ("/metadata/name", false),
            ("/data/a", false),
        ] {
            let mut changed = object.clone();
            *changed.pointer_mut(pointer).unwrap() = "x".into();
            assert_eq!(equal_except_times(&object, &changed), is_equal, "{pointer}");
        }
    }

    fn data(data: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": data})
    }

    #[test]
    fn shared_fields_are_removed_when_last_owner_releases_them() {
        let mut cluster = Cluster::of("", "ConfigMap");
        cluster.apply_as("one", data(json!({"a": "1", "b": "2"})), false).unwrap();
        let error = cluster.apply_as("two", data(json!({"a": "9"})), false).unwrap_err();
        assert_eq!(error.to_string(), "Apply failed with 1 conflict: conflict with \"one\": .data.a");
        cluster.apply_as("two", data(json!({"a": "9"})), true).unwrap();
        assert_eq!(cluster.owned()["one"], json!({"f:data": {"f:b": {}}}));

        cluster.apply_as("two", data(json!({"b": "2"})), false).unwrap();
        assert_eq!(cluster.data(), json!({"b": "2"}));
        cluster.apply_as("one", data(json!({})), false).unwrap();
        assert_eq!(cluster.data(), json!({"b": "2"}), "the other manager still owns the field");
        cluster.apply_as("two", data(json!({})), false).unwrap();
        assert!(cluster.data().is_null() || cluster.data() == json!({}));
    }

    #[test]
    fn update_takes_ownership_and_later_apply_conflicts() {
        let mut cluster = Cluster::of("", "ConfigMap");
        cluster.apply_as("one", data(json!({"a": "1"})), false).unwrap();
        cluster.update_as("hand", |object| object["data"]["a"] = "2".into());
        assert_eq!(cluster.owned()["hand"], json!({"f:data": {"f:a": {}}}));
        let error = cluster.apply_as("one", data(json!({"a": "1"})), false).unwrap_err();
        assert_eq!(error.to_string(), "Apply failed with 1 conflict: conflict with \"hand\" using v1: .data.a");
        cluster.apply_as("one", data(json!({"a": "2"})), false).unwrap();
        assert_eq!(cluster.owned()["one"], json!({"f:data": {"f:a": {}}}), "applying the same value shares ownership");
    }

    #[test]
    fn untracked_fields_belong_to_before_first_apply() {
        let mut cluster = Cluster::of("", "ConfigMap");
        cluster.object = Some(data(json!({"a": "1"})));
        cluster.update_as("hand", |object| object["data"]["b"] = "2".into());
        assert!(cluster.owned().is_empty());
        let error = cluster.apply_as("one", data(json!({"a": "9"})), false).unwrap_err();
        assert!(error.to_string().contains("\"before-first-apply\" using v1: .data.a"), "{error}");
    }

    #[test]
    fn schema_mismatches_are_rejected() {
        let pod = |containers: Value| json!({"metadata": {"name": "p"}, "spec": {"containers": containers}});
        for (config, message) in [
            (json!({"nope": 1}), ".nope: field not declared in schema"),
            (pod(json!([{"name": "a"}, {"name": "a"}])), ".spec.containers: duplicate entries for key [name=\"a\"]"),
            (
                pod(json!([{"name": "a", "ports": [{"containerPort": "x"}]}])),
                ".spec.containers[name=\"a\"].ports[containerPort=\"x\",protocol=\"TCP\"].containerPort: expected numeric (int or float), got string",
            ),
        ] {
            assert_eq!(Cluster::of("", "Pod").apply_as("one", config, false).unwrap_err().to_string(), message);
        }

        let owners = json!({"metadata": {"managedFields": [{}]}});
        assert_eq!(Cluster::of("", "Pod").apply_as("one", owners, false), Err(ApplyError::ManagedFieldsSet));
    }

    #[test]
    fn oldest_update_managers_are_merged() {
        let mut entries: Vec<Entry> = (0..15)
            .map(|number| Entry {
                manager: format!("m{number}"),
                operation: "Update".into(),
                api_version: "v1".into(),
                subresource: String::new(),
                time: format!("2026-01-01T00:00:{number:02}Z"),
                fields: (&FieldSet::from_paths(&[&["data"]])).into(),
            })
            .collect();
        merge_oldest(&mut entries);
        assert_eq!(entries.len(), MAX_UPDATE_MANAGERS);
        assert!(entries.iter().any(|entry| entry.manager == ANCIENT_CHANGES));
        assert!(entries.iter().any(|entry| entry.manager == "m14"));
    }

    fn config() -> impl Strategy<Value = BTreeMap<String, String>> {
        prop::collection::btree_map("[a-c]", "[x-y]", 1..4)
    }

    proptest! {
        /// For any sequence of writes: a successful apply sets its values and is idempotent, a rejected apply changes
        /// nothing, and every owned field exists in the object.
        #[test]
        fn ownership_is_consistent_with_the_object(writes in prop::collection::vec((0..3_usize, any::<bool>(), any::<bool>(), config()), 1..8)) {
            let mut cluster = Cluster::of("", "ConfigMap");
            cluster.apply_as("zero", data(json!({"z": "z"})), false).unwrap();

            for (index, force, is_update, desired) in writes {
                let manager = ["one", "two", "three"][index];
                if is_update {
                    let desired = json!(desired);
                    cluster.update_as(manager, |object| object["data"] = desired);
                } else {
                    let before = cluster.object.clone();
                    match cluster.apply_as(manager, data(json!(desired)), force) {
                        Err(error) => {
                            prop_assert!(!force, "a forced apply is never rejected: {}", error);
                            prop_assert_eq!(&cluster.object, &before);
                        }
                        Ok(()) => {
                            for (key, value) in &desired {
                                prop_assert_eq!(&cluster.data()[key], &json!(value));
                            }
                            let once = cluster.object.clone();
                            cluster.apply_as(manager, data(json!(desired)), false).unwrap();
                            prop_assert_eq!(&cluster.object, &once);
                        }
                    }
                }

                let object = cluster.object.clone().unwrap();
                let current = field_paths(&cluster.schema, &object).with_named_fields(Some(&cluster.schema));
                for entry in read_entries(&object) {
                    let owned = entry.fields.decode().difference(&FieldSet::from_paths(&[&["data"]]));
                    prop_assert_eq!(owned.intersection(&current), owned);
                }
            }
        }
    }
}
