//! Sets of field paths, and their `FieldsV1` encoding in `managedFields`.

use std::{collections::BTreeMap, fmt};

use serde_json::{Map, Value};

use crate::schema::{Kind, Schema};

/// One element of a field path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathElement {
    /// A field of a map or struct: `f:name`.
    Field(String),
    /// A list item identified by its keys, as canonical JSON: `k:{"name":"x"}`.
    Key(String),
    /// A set item identified by its JSON value: `v:"x"`.
    Value(String),
    /// A list item identified by its index: `i:0`.
    Index(usize),
}

impl PathElement {
    /// Like [`Self::decode`], but canonicalizes the JSON of a key or value.
    fn parse(text: &str) -> Option<Self> {
        match Self::decode(text)? {
            Self::Key(keys) => canonical(&keys).map(Self::Key),
            Self::Value(value) => canonical(&value).map(Self::Value),
            element => Some(element),
        }
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(':')?;
        match kind {
            "f" => Some(Self::Field(rest.to_owned())),
            "k" => Some(Self::Key(rest.to_owned())),
            "v" => Some(Self::Value(rest.to_owned())),
            "i" => rest.parse().ok().map(Self::Index),
            _ => None,
        }
    }

    pub(super) fn encode(&self) -> String {
        match self {
            Self::Field(name) => ["f:", name].concat(),
            Self::Key(keys) => ["k:", keys].concat(),
            Self::Value(value) => ["v:", value].concat(),
            Self::Index(index) => format!("i:{index}"),
        }
    }
}

impl fmt::Display for PathElement {
    /// Formats the element as in error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Key(keys) => {
                let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
                let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
                write!(f, "[{}]", keys.join(","))
            }
            Self::Value(value) => write!(f, "[={value}]"),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

fn canonical(json: &str) -> Option<String> {
    serde_json::from_str::<Value>(json).ok().map(|value| value.to_string())
}

/// A set of field paths, stored as a trie in which each node records whether its own path is a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    member: bool,
    children: BTreeMap<PathElement, FieldSet>,
}

impl FieldSet {
    /// Returns the set that contains only the empty path.
    pub(super) fn leaf() -> Self {
        Self { member: true, children: BTreeMap::new() }
    }

    /// Builds a set from paths that consist only of field names.
    pub fn from_paths(paths: &[&[&str]]) -> Self {
        let mut set = Self::default();
        for path in paths {
            let path_elements: Vec<PathElement> =
                path.iter().map(|name| PathElement::Field((*name).to_owned())).collect();
            set.insert(&path_elements);
        }
        set
    }

    /// Returns whether the path to this node is in the set.
    pub fn is_member(&self) -> bool {
        self.member
    }

    /// Returns the subtree under `element`.
    pub fn child(&self, element: &PathElement) -> Option<&Self> {
        self.children.get(element)
    }

    pub(super) fn children(&self) -> impl ExactSizeIterator<Item = (&PathElement, &Self)> {
        self.children.iter()
    }

    /// Sets the subtree under `element`, unless `child` is empty.
    pub(super) fn attach(&mut self, element: impl FnOnce() -> PathElement, child: Self) {
        if !child.is_empty() {
            self.children.insert(element(), child);
        }
    }

    /// Returns whether the set contains the path that consists of just `element`.
    pub fn has(&self, element: &PathElement) -> bool {
        self.children.get(element).is_some_and(|child| child.member)
    }

    /// Returns the paths that are in both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        let children = self.children.iter().filter_map(|(element, child)| {
            let both = child.intersection(other.children.get(element)?);
            (!both.is_empty()).then(|| (element.clone(), both))
        });
        Self { member: self.member && other.member, children: children.collect() }
    }

    /// Adds every declared struct field that has a member below it (upstream: `EnsureNamedFieldsAreMembers`).
    ///
    /// A struct field is not owned separately: owning anything inside it implies having set it.
    pub fn with_named_fields(&self, schema: Option<&Schema>) -> Self {
        let children = self.children.iter().map(|(element, child)| {
            let (nested, is_declared) = match element {
                PathElement::Field(name) => {
                    let is_declared = schema.is_some_and(|schema| match &schema.kind {
                        Kind::Struct(structure) => structure.field(name).is_some(),
                        _ => false,
                    });
                    (schema.and_then(|schema| schema.field(name)), is_declared)
                }
                _ => (schema.and_then(Schema::items), false),
            };
            let mut child = child.with_named_fields(nested);
            child.member |= is_declared && !child.children.is_empty();
            (element.clone(), child)
        });
        Self { member: self.member, children: children.collect() }
    }

    /// Formats all paths as in error messages: `.spec.containers[name="a"].image`.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect(&mut String::new(), &mut paths);
        paths
    }

    fn collect(&self, path: &mut String, paths: &mut Vec<String>) {
        // List the members at this level before any of their descendants.
        for (element, child) in &self.children {
            if child.member {
                paths.push(format!("{path}{element}"));
            }
        }

        for (element, child) in &self.children {
            let length = path.len();
            path.push_str(&element.to_string());
            child.collect(path, paths);
            path.truncate(length);
        }
    }

    /// Adds a path, without adding its ancestors.
    pub fn insert(&mut self, path: &[PathElement]) {
        let mut node = self;
        for element in path {
            node = node.children.entry(element.clone()).or_default();
        }
        node.member = true;
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        !self.member && self.children.values().all(Self::is_empty)
    }

    /// Returns the paths that are in either set.
    pub fn union(mut self, other: &Self) -> Self {
        self.merge(other);
        self
    }

    fn merge(&mut self, other: &Self) {
        self.member |= other.member;
        for (element, child) in &other.children {
            self.children.entry(element.clone()).or_default().merge(child);
        }
    }

    /// Removes exactly the paths in `other`, keeping their descendants.
    pub fn difference(mut self, other: &Self) -> Self {
        self.subtract(other);
        self
    }

    fn subtract(&mut self, other: &Self) {
        self.member &= !other.member;
        for (element, child) in &other.children {
            if let Some(subtree) = self.children.get_mut(element) {
                subtree.subtract(child);
                if subtree.is_empty() {
                    self.children.remove(element);
                }
            }
        }
    }

    /// Removes the paths in `other` and all their descendants (upstream: `RecursiveDifference`).
    pub fn recursive_difference(mut self, other: &Self) -> Self {
        self.prune(other);
        self
    }

    fn prune(&mut self, other: &Self) {
        for (element, child) in &other.children {
            if child.member {
                self.children.remove(element);
            } else if let Some(subtree) = self.children.get_mut(element) {
                subtree.prune(child);
                if subtree.is_empty() {
                    self.children.remove(element);
                }
            }
        }
    }

    /// Parses `fieldsV1`, skipping malformed keys.
    pub fn from_json(fields: &Value) -> Self {
        fields.as_object().map(Self::from_map).unwrap_or_default()
    }

    pub(super) fn from_map(fields: &Map<String, Value>) -> Self {
        let mut set = Self::default();
        for (name, nested) in fields {
            if name == "." {
                set.member = true;
                continue;
            }
            let Some(element) = PathElement::parse(name) else { continue };
            let mut child = Self::from_json(nested);
            if nested.as_object().is_none_or(Map::is_empty) {
                child = Self::leaf();
            }
            set.children.insert(element, child);
        }

        set
    }

    /// Serializes the set as `fieldsV1`.
    pub fn to_json(&self) -> Value {
        let mut fields = Map::new();
        if self.member && !self.children.is_empty() {
            fields.insert(".".into(), Value::Object(Map::new()));
        }
        for (element, child) in self.children.iter().filter(|(_, child)| !child.is_empty()) {
            fields.insert(element.encode(), child.to_json());
        }
        Value::Object(fields)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields() -> Value {
        json!({"f:metadata":{"f:labels":{".":{},"f:a":{}}},"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{},"f:image":{}}}}})
    }

    #[test]
    fn fields_v1_round_trips() {
        assert_eq!(FieldSet::from_json(&fields()).to_json(), fields());
        assert!(FieldSet::from_json(&json!({})).is_empty());
    }

    #[test]
    fn difference_is_exact_and_recursive_difference_removes_descendants() {
        let set = FieldSet::from_json(&fields());
        let labels = FieldSet::from_paths(&[&["metadata", "labels"]]);
        assert_eq!(set.clone().difference(&labels).to_json()["f:metadata"], json!({"f:labels":{"f:a":{}}}));
        assert!(set.clone().recursive_difference(&labels).to_json().get("f:metadata").is_none());
        assert!(set.clone().difference(&set).is_empty());
        assert_eq!(set.clone().difference(&labels).union(&labels), set);
    }
}
