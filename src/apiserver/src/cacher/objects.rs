//! The current objects of one resource, in key order and by node.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use super::{Entry, Index, IndexValue};

/// An entry that is ordered by its key, so that a set needs no copy of the key.
#[derive(Debug)]
struct ByKey(Arc<Entry>);

impl Borrow<str> for ByKey {
    fn borrow(&self) -> &str {
        &self.0.key
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for ByKey {}

#[derive(Debug, Default)]
pub struct Objects {
    all: BTreeSet<ByKey>,
    /// The objects that have a `spec.nodeName`.
    by_node: BTreeMap<String, BTreeSet<ByKey>>,
}

impl Objects {
    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn count_on_node(&self, node: &str) -> usize {
        self.by_node.get(node).map_or(0, BTreeSet::len)
    }

    pub fn get(&self, key: &str) -> Option<&Arc<Entry>> {
        self.all.get(key).map(|entry| &entry.0)
    }

    /// Adds or replaces an object. Returns the new entry and the previous one.
    pub fn insert(&mut self, mut entry: Entry) -> (Arc<Entry>, Option<Arc<Entry>>) {
        // Replicas have adjacent keys and usually the same labels.
        let key = entry.key.as_str();
        let next = self.all.range::<str, _>((Bound::Included(key), Bound::Unbounded)).next();
        let previous = || self.all.range::<str, _>((Bound::Unbounded, Bound::Excluded(key))).next_back();
        let has_same_labels = |other: &&ByKey| other.0.labels == entry.labels;
        if let Some(other) = next.filter(has_same_labels).or_else(|| previous().filter(has_same_labels)) {
            entry.labels = other.0.labels.clone();
        }

        let entry = Arc::new(entry);
        let before = self.all.replace(ByKey(entry.clone())).map(|before| before.0);
        if let Some(before) = &before {
            self.remove_from_node(before);
        }
        match Index::Node.value(&entry) {
            "" => {}
            node => _ = self.by_node.entry(node.to_owned()).or_default().insert(ByKey(entry.clone())),
        }
        (entry, before)
    }

    pub fn remove(&mut self, key: &str) -> Option<Arc<Entry>> {
        let entry = self.all.take(key)?.0;
        self.remove_from_node(&entry);
        Some(entry)
    }

    fn remove_from_node(&mut self, entry: &Entry) {
        let node = Index::Node.value(entry);
        let Some(objects) = self.by_node.get_mut(node) else { return };
        objects.remove(entry.key.as_str());
        if objects.is_empty() {
            self.by_node.remove(node);
        }
    }

    /// Iterates in key order from the key `from`. `index` excludes some objects that do not match it, but not all.
    pub fn range<'a>(
        &'a self,
        from: &str,
        index: Option<&IndexValue>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let (objects, from, limit) = match index {
            Some((Index::Key, key)) => (Some(&self.all), from.max(key.as_str()), 1),
            Some((Index::Node, node)) if !node.is_empty() => (self.by_node.get(node), from, usize::MAX),
            _ => (Some(&self.all), from, usize::MAX),
        };
        let range = objects.map(|objects| objects.range::<str, _>((Bound::Included(from), Bound::Unbounded)));
        range.into_iter().flatten().take(limit).map(|entry| &entry.0)
    }
}
