//! Helpers that format an object's fields as table cells, the way kube-apiserver prints them.

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::{duration, json, selectors::LabelSelector};

/// The object of a table row. Accessors take JSON pointers.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowSource<'a> {
    pub(super) object: &'a Value,
    pub(super) now: Timestamp,
}

impl<'a> RowSource<'a> {
    pub(super) fn get(&self, pointer: &str) -> Option<&'a Value> {
        self.object.pointer(pointer).filter(|value| !value.is_null())
    }

    pub(super) fn string(&self, pointer: &str) -> &'a str {
        json::str_at(self.object, pointer)
    }

    /// Returns the string at `pointer`, or `placeholder` if it is empty.
    pub(super) fn string_or(&self, pointer: &str, placeholder: &str) -> Value {
        match self.string(pointer) {
            "" => placeholder.into(),
            text => text.into(),
        }
    }

    pub(super) fn number(&self, pointer: &str) -> i64 {
        self.get(pointer).and_then(Value::as_i64).unwrap_or_default()
    }

    pub(super) fn flag(&self, pointer: &str) -> bool {
        self.get(pointer).and_then(Value::as_bool).unwrap_or_default()
    }

    pub(super) fn items(&self, pointer: &str) -> &'a [Value] {
        json::array_at(self.object, pointer)
    }

    pub(super) fn map(&self, pointer: &str) -> Option<&'a Map<String, Value>> {
        self.get(pointer).and_then(Value::as_object)
    }

    pub(super) fn name(&self) -> Value {
        self.string("/metadata/name").into()
    }

    pub(super) fn age(&self) -> Value {
        self.since("/metadata/creationTimestamp").into()
    }

    pub(super) fn since(&self, pointer: &str) -> String {
        duration::since(self.get(pointer), self.now)
    }

    pub(super) fn is_deleting(&self) -> bool {
        self.get("/metadata/deletionTimestamp").is_some()
    }

    /// Returns the status of the condition of type `kind`, or `""` if there is none.
    pub(super) fn condition(&self, kind: &str) -> &'a str {
        let condition = self.items("/status/conditions").iter().find(|condition| condition["type"] == kind);
        condition.and_then(|condition| condition["status"].as_str()).unwrap_or_default()
    }

    /// Returns the comma-separated container names and images of a Pod template.
    pub(super) fn containers(&self, template: &str) -> [Value; 2] {
        let containers = self.items(&format!("{template}/spec/containers"));
        ["name", "image"].map(|field| collect_field(containers, field).join(",").into())
    }

    /// Formats a label selector in query syntax, or `<none>` if it is null or empty.
    pub(super) fn selector(&self, pointer: &str) -> Value {
        match self.get(pointer).map(LabelSelector::from_value) {
            Some(Ok(selector)) if !selector.requirements().is_empty() => selector.to_string().into(),
            Some(Ok(_)) | None => "<none>".into(),
            Some(Err(_)) => "<error>".into(),
        }
    }

    /// Formats a label map as `a=1,b=2`, or `<none>` if it is empty.
    pub(super) fn labels(&self, pointer: &str) -> Value {
        let labels = self.map(pointer).into_iter().flatten();
        let labels: Vec<String> =
            labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
        if labels.is_empty() { "<none>".into() } else { labels.join(",").into() }
    }
}

/// Returns the string in `field` of each item that has one.
pub(super) fn collect_field<'a>(items: &'a [Value], field: &str) -> Vec<&'a str> {
    items.iter().filter_map(|item| item[field].as_str()).collect()
}

/// Joins the first `max` items and appends the count of the rest, as in `a,b + 3 more...`.
pub(super) fn join_truncated(all: &[String], max: usize) -> String {
    let listed = all[..all.len().min(max)].join(",");
    if all.len() > max { format!("{listed} + {} more...", all.len() - max) } else { listed }
}
