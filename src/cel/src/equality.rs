//! Equality of values, and of lists whose elements are identified by value or by key.

use std::{
    cmp::Ordering,
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use crate::{
    schema::escape,
    value::{List, ListKind, Opaque, Value},
};

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) | (Self::Optional(None), Self::Optional(None)) => true,
            (Self::Bool(one), Self::Bool(other)) => one == other,
            (Self::String(one), Self::String(other)) => one == other,
            (Self::Bytes(one), Self::Bytes(other)) => one == other,
            (Self::List(one), Self::List(other)) => one == other,
            (Self::Map(one), Self::Map(other)) => {
                one.entries.len() == other.entries.len()
                    && one.entries.iter().all(|(key, value)| other.get(key).is_some_and(|candidate| candidate == value))
            }
            (Self::Duration(one), Self::Duration(other)) => one == other,
            (Self::Timestamp(one), Self::Timestamp(other)) => one == other,
            (Self::Type(one), Self::Type(other)) => one.name() == other.name(),
            (Self::Optional(Some(one)), Self::Optional(Some(other))) => one == other,
            (Self::Opaque(one), Self::Opaque(other)) => one == other,
            _ => self.compare_numbers(other) == Some(Ordering::Equal),
        }
    }
}

impl PartialEq for List {
    fn eq(&self, other: &Self) -> bool {
        if self.items.len() != other.items.len() {
            return false;
        }
        if self.kind == ListKind::Atomic {
            return self.items == other.items;
        }

        let mut unmatched = ElementIndex::new(&self.kind, &other.items);
        self.items.iter().all(|item| {
            let candidates = unmatched.candidates(item);
            let found = candidates.iter().rposition(|position| other.items[*position] == *item);
            found.map(|found| candidates.swap_remove(found)).is_some()
        })
    }
}

impl List {
    /// Concatenates lists. A set skips duplicates, and a map list replaces the element with the same keys.
    pub(crate) fn concat(&self, other: &Self) -> Self {
        if self.kind == ListKind::Atomic {
            return Self::new([&self.items[..], &other.items].concat(), ListKind::Atomic);
        }

        let mut items = self.items.clone();
        let mut index = ElementIndex::new(&self.kind, &items);
        for item in &other.items {
            let candidates = index.candidates(item);
            match candidates.iter().find(|position| is_same_element(&self.kind, &items[**position], item)) {
                Some(position) => items[*position] = item.clone(),
                None => {
                    candidates.push(items.len());
                    items.push(item.clone());
                }
            }
        }
        Self::new(items, self.kind.clone())
    }
}

fn is_same_element(kind: &ListKind, one: &Value, other: &Value) -> bool {
    match (kind, one, other) {
        (ListKind::Map(keys), Value::Map(one), Value::Map(other)) => {
            keys.iter().map(|key| escape(key)).all(|key| one.field(&key) == other.field(&key))
        }
        _ => one == other,
    }
}

/// The positions of the elements of a set or map list, by a hash of their identity.
struct ElementIndex<'k> {
    kind: &'k ListKind,
    positions: HashMap<u64, Vec<usize>>,
}

impl<'k> ElementIndex<'k> {
    fn new(kind: &'k ListKind, items: &[Value]) -> Self {
        let mut index = Self { kind, positions: HashMap::new() };
        items.iter().enumerate().for_each(|(position, item)| index.candidates(item).push(position));
        index
    }

    /// Returns the positions of the elements that may have the identity of `item`.
    fn candidates(&mut self, item: &Value) -> &mut Vec<usize> {
        let hash = match (self.kind, item) {
            (ListKind::Map(keys), Value::Map(fields)) => {
                hash_of(keys.iter().map(|key| fields.field(&escape(key)).map(hash)).collect::<Vec<_>>())
            }
            _ => hash(item),
        };
        self.positions.entry(hash).or_default()
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the same hash for equal values, including numbers of different types and sets in a different order.
#[allow(clippy::cast_precision_loss, reason = "mixed numeric types are compared as doubles")]
fn hash(value: &Value) -> u64 {
    // Adding zero turns -0 into 0.
    let number = |number: f64| hash_of((number + 0.0).to_bits());
    match value {
        Value::Int(value) | Value::Duration(value) => number(*value as f64),
        Value::Uint(value) => number(*value as f64),
        Value::Double(value) => number(*value),
        Value::Bool(value) => hash_of(value),
        Value::String(text) => hash_of(text),
        Value::Bytes(bytes) => hash_of(bytes),
        Value::Timestamp(timestamp) => hash_of(timestamp.nanoseconds()),
        Value::List(list) => hash_of(list.items.iter().map(hash).fold(0, u64::wrapping_add)),
        Value::Map(map) => {
            let entries = map.entries.iter().map(|(key, value)| hash_of((hash(&key.value()), hash(value))));
            entries.fold(0, u64::wrapping_add)
        }
        Value::Optional(Some(inner)) => hash(inner),
        Value::Null | Value::Optional(None) | Value::Type(_) | Value::Opaque(_) => 0,
    }
}

impl PartialEq for Opaque {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Quantity(one), Self::Quantity(other)) => one == other,
            (Self::Ip(one), Self::Ip(other)) => one == other,
            (Self::Cidr(one), Self::Cidr(other)) => one == other,
            (Self::Url(one), Self::Url(other)) => one == other,
            (Self::Semver(one), Self::Semver(other)) => one.cmp_precedence(other) == Ordering::Equal,
            (Self::Format(one), Self::Format(other)) => one.name == other.name,
            _ => false,
        }
    }
}
