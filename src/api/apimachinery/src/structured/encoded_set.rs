//! Field sets that are edited in their `FieldsV1` encoding.
//!
//! An update changes few of the fields that an object's managers own, so it does not decode their sets.

use serde_json::{Map, Value};

use super::set::{FieldSet, PathElement};

/// The key that marks a node with children as a member. A node without children is always one.
const MEMBER: &str = ".";

/// A set of field paths in the `FieldsV1` encoding.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct EncodedSet(Map<String, Value>);

impl EncodedSet {
    /// Wraps a `fieldsV1` that the server wrote. One from a client must go through [`FieldSet::from_json`] first,
    /// because keys are matched verbatim.
    pub(super) fn from_json(fields: Value) -> Self {
        match fields {
            Value::Object(fields) => Self(fields),
            _ => Self::default(),
        }
    }

    pub(super) fn into_json(self) -> Value {
        Value::Object(self.0)
    }

    pub(super) fn decode(&self) -> FieldSet {
        FieldSet::from_map(&self.0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the paths in `set`.
    pub(super) fn add(&mut self, set: &FieldSet) {
        add(&mut self.0, set);
    }

    /// Removes exactly the paths in `set`, keeping their descendants.
    pub(super) fn remove(&mut self, set: &FieldSet) {
        remove(&mut self.0, set);
    }
}

impl From<&FieldSet> for EncodedSet {
    fn from(set: &FieldSet) -> Self {
        Self::from_json(set.to_json())
    }
}

fn is_member(node: &Map<String, Value>) -> bool {
    node.is_empty() || node.contains_key(MEMBER)
}

fn has_children(node: &Map<String, Value>) -> bool {
    node.keys().any(|key| key != MEMBER)
}

fn add(node: &mut Map<String, Value>, set: &FieldSet) {
    for (element, added) in set.children().filter(|(_, added)| !added.is_empty()) {
        let key = element.encode();
        let Some(Value::Object(child)) = node.get_mut(&key) else {
            node.insert(key, added.to_json());
            continue;
        };

        let member = is_member(child) || added.is_member();
        add(child, added);
        if member && has_children(child) && !child.contains_key(MEMBER) {
            child.insert(MEMBER.to_owned(), Value::Object(Map::new()));
        }
    }
}

fn remove(node: &mut Map<String, Value>, set: &FieldSet) {
    // The same set is removed from every manager, so iterate over the smaller side.
    let candidates: Vec<(String, &FieldSet)> = if set.children().len() <= node.len() {
        set.children().map(|(element, removed)| (element.encode(), removed)).collect()
    } else {
        node.keys().filter_map(|key| Some((key.clone(), set.child(&PathElement::decode(key)?)?))).collect()
    };

    for (key, removed) in candidates {
        let Some(Value::Object(child)) = node.get_mut(&key) else { continue };

        let member = is_member(child) && !removed.is_member();
        remove(child, removed);
        match (member, has_children(child)) {
            (true, true) => {}
            (true, false) => child.clear(),
            (false, true) => {
                child.remove(MEMBER);
            }
            (false, false) => {
                node.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn set() -> impl Strategy<Value = FieldSet> {
        let element =
            prop_oneof!["[ab]".prop_map(PathElement::Field), Just(PathElement::Key(r#"{"name":"a"}"#.to_owned())),];
        prop::collection::vec(prop::collection::vec(element, 1..4), 0..10).prop_map(|paths| {
            let mut set = FieldSet::default();
            paths.iter().for_each(|path| set.insert(path));
            set
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn edits_equal_union_and_difference(base in set(), other in set()) {
            let mut added = EncodedSet::from(&base);
            let mut removed = EncodedSet::from(&base);
            added.add(&other);
            removed.remove(&other);
            prop_assert_eq!(added.into_json(), base.clone().union(&other).to_json());
            prop_assert_eq!(removed.into_json(), base.difference(&other).to_json());
        }
    }
}
