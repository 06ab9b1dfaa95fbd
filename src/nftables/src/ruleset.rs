//! The desired content of a table, and its difference from the last commit.

use std::collections::BTreeMap;

use crate::{Chain, Data, Key, SetSpec, transaction::Transaction};

/// A map that remembers the committed value of each entry that has changed since.
#[derive(Debug)]
pub struct Tracked<K, V> {
    current: BTreeMap<K, V>,
    committed: BTreeMap<K, Option<V>>,
}

/// An entry whose value differs from the committed one.
struct Change<'a, K, V> {
    key: &'a K,
    old: Option<&'a V>,
    new: Option<&'a V>,
}

impl<K, V> Default for Tracked<K, V> {
    fn default() -> Self {
        Self { current: BTreeMap::new(), committed: BTreeMap::new() }
    }
}

impl<K: Ord + Clone, V: PartialEq> Tracked<K, V> {
    pub fn insert(&mut self, key: K, value: V) {
        if self.current.get(&key) != Some(&value) {
            let old = self.current.insert(key.clone(), value);
            self.committed.entry(key).or_insert(old);
        }
    }

    pub fn remove(&mut self, key: &K) {
        if let Some((key, old)) = self.current.remove_entry(key) {
            self.committed.entry(key).or_insert(Some(old));
        }
    }

    pub fn replace(&mut self, entries: BTreeMap<K, V>) {
        let removed: Vec<K> = self.current.keys().filter(|key| !entries.contains_key(key)).cloned().collect();
        removed.iter().for_each(|key| self.remove(key));
        entries.into_iter().for_each(|(key, value)| self.insert(key, value));
    }

    fn changes(&self) -> impl Iterator<Item = Change<'_, K, V>> {
        let changes =
            self.committed.iter().map(|(key, old)| Change { key, old: old.as_ref(), new: self.current.get(key) });
        changes.filter(|change| change.old != change.new)
    }

    fn added(&self) -> impl Iterator<Item = (&K, &V)> {
        self.changes().filter(|change| change.old.is_none()).filter_map(|change| Some((change.key, change.new?)))
    }

    fn removed(&self) -> impl Iterator<Item = &K> {
        self.changes().filter(|change| change.new.is_none()).map(|change| change.key)
    }

    /// The keys of the entries that were removed or modified.
    fn outdated(&self) -> impl Iterator<Item = &K> {
        self.changes().filter(|change| change.old.is_some()).map(|change| change.key)
    }

    /// The entries that were added or modified.
    fn updated(&self) -> impl Iterator<Item = (&K, &V)> {
        self.changes().filter_map(|change| Some((change.key, change.new?)))
    }

    /// The old and new values of the entries that were modified.
    fn modified(&self) -> impl Iterator<Item = (&V, &V)> {
        self.changes().filter_map(|change| change.old.zip(change.new))
    }
}

#[derive(Debug, Default)]
pub struct Ruleset {
    pub chains: Tracked<String, Chain>,
    pub sets: Tracked<String, SetSpec>,
    /// By the name of their set.
    pub elements: BTreeMap<String, Tracked<Key, Data>>,
}

impl Ruleset {
    pub fn rule_count(&self) -> usize {
        self.chains.current.values().map(|chain| chain.rules.len()).sum()
    }

    /// The transaction that replaces the table, whatever it contains.
    pub fn replacement(&self, table: &str) -> Transaction {
        let mut transaction = Transaction::new(table);
        transaction.delete_table();
        transaction.add_table();

        self.chains.current.iter().for_each(|(name, chain)| transaction.add_chain(name, chain));
        self.sets.current.iter().for_each(|(name, spec)| transaction.add_set(name, spec));
        self.elements.iter().for_each(|(set, elements)| transaction.add_elements(set, elements.current.iter()));
        self.chains.current.iter().for_each(|(name, chain)| transaction.add_rules(name, &chain.rules));
        transaction
    }

    /// The transaction that applies the changes since the last commit. `None` if a set's type or a chain's hook has changed, which
    /// the kernel cannot do in place.
    pub fn difference(&self, table: &str) -> Option<Transaction> {
        if self.sets.modified().next().is_some() || self.chains.modified().any(|(old, new)| old.base != new.base) {
            return None;
        }

        // Chains and sets must exist for as long as a rule or element refers to them.
        let mut transaction = Transaction::new(table);
        self.chains.added().for_each(|(name, chain)| transaction.add_chain(name, chain));
        self.sets.added().for_each(|(name, spec)| transaction.add_set(name, spec));

        self.chains.outdated().for_each(|name| transaction.flush_chain(name));
        for (set, elements) in &self.elements {
            transaction.delete_elements(set, elements.outdated());
            transaction.add_elements(set, elements.updated());
        }
        self.chains.updated().for_each(|(name, chain)| transaction.add_rules(name, &chain.rules));

        self.sets.removed().for_each(|name| transaction.delete_set(name));
        self.chains.removed().for_each(|name| transaction.delete_chain(name));
        Some(transaction)
    }

    pub fn mark_committed(&mut self) {
        self.chains.committed.clear();
        self.sets.committed.clear();
        self.elements.retain(|_, elements| {
            elements.committed.clear();
            !elements.current.is_empty()
        });
    }
}
