//! All NetworkPolicies, and how far the watch that delivers them has progressed.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::{
    consistent_read::{PolicyVersions, parse_version},
    policy::Policy,
    watch::Update,
};

/// A policy and its resource version.
#[derive(Debug, Clone)]
pub(crate) struct VersionedPolicy {
    policy: Arc<Policy>,
    version: u64,
}

impl VersionedPolicy {
    pub fn new(object: &NetworkPolicy) -> Self {
        let version = parse_version(object.metadata.resource_version.as_deref());
        Self { policy: Arc::new(Policy::new(object)), version }
    }
}

/// Identifies one spec of one policy. A policy gets a new ID when its spec changes.
pub(crate) type PolicyId = u64;

#[derive(Debug, Default)]
pub(crate) struct PolicyIndex {
    /// The policies by namespace and name.
    policies: HashMap<String, BTreeMap<String, (PolicyId, VersionedPolicy)>>,
    last_id: PolicyId,
    /// The newest resource version that the watch has delivered; `None` before the first list.
    watched_version: Option<u64>,
}

impl PolicyIndex {
    /// Whether the cluster has a policy; `None` before the first list.
    pub fn has_policies(&self) -> Option<bool> {
        self.watched_version.map(|_| !self.policies.is_empty())
    }

    pub fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = (PolicyId, &Policy)> + use<'_> {
        let policies = self.policies.get(namespace).into_iter().flat_map(BTreeMap::values);
        policies.map(|(id, entry)| (*id, entry.policy.as_ref()))
    }

    /// Returns the specs that were added or removed.
    pub fn update(&mut self, update: Update<VersionedPolicy>) -> Vec<Arc<Policy>> {
        if matches!(update, Update::Listed(_)) {
            // Versions decrease when the store is restored from a backup.
            self.watched_version = Some(0);
        }

        let changes = update.into_changes(|| {
            let known = self.policies.values().flat_map(BTreeMap::values);
            known.map(|(_, entry)| format!("{}/{}", entry.policy.namespace, entry.policy.name)).collect()
        });
        changes.into_iter().flat_map(|(name, policy)| self.set(&name, policy)).collect()
    }

    fn set(&mut self, qualified_name: &str, new: Option<VersionedPolicy>) -> Vec<Arc<Policy>> {
        let (namespace, name) = qualified_name.split_once('/').unwrap_or(("", qualified_name));
        let policies = self.policies.entry(namespace.to_owned()).or_default();
        let old = policies.remove(name);

        let Some(new) = new else {
            if policies.is_empty() {
                self.policies.remove(namespace);
            }
            return old.into_iter().map(|(_, old)| old.policy).collect();
        };

        self.watched_version = self.watched_version.max(Some(new.version));
        let (id, changed) = match old {
            Some((id, old)) if old.policy == new.policy => (id, Vec::new()),
            old => {
                self.last_id += 1;
                (self.last_id, old.map(|(_, old)| old.policy).into_iter().chain([new.policy.clone()]).collect())
            }
        };
        policies.insert(name.to_owned(), (id, new));
        changed
    }

    /// Whether every creation, update and deletion that a consistent read of `namespace` reflects has been applied.
    pub fn has_caught_up(&self, namespace: &str, read: &PolicyVersions) -> bool {
        // A watch delivers events in the order of their versions.
        let has_writes = read.by_name.values().all(|version| self.watched_version >= Some(*version));
        let mut cached = self.policies.get(namespace).into_iter().flatten();
        has_writes && cached.all(|(name, (_, entry))| entry.version > read.revision || read.by_name.contains_key(name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn write(name: &str, version: u64) -> Update<VersionedPolicy> {
        let object = json!({"metadata": {"namespace": "shop", "name": name, "resourceVersion": version.to_string()}});
        let policy = VersionedPolicy::new(&serde_json::from_value(object).expect("a NetworkPolicy"));
        Update::Changed(format!("shop/{name}"), Some(policy))
    }

    fn listed() -> PolicyIndex {
        let mut index = PolicyIndex::default();
        index.update(Update::Listed(HashMap::new()));
        index
    }

    #[test]
    fn index_catches_up_once_all_writes_and_deletions_have_arrived() {
        let read = PolicyVersions { revision: 9, by_name: [("kept".to_owned(), 7)].into() };
        let mut index = listed();
        let events =
            [write("kept", 5), write("deleted", 6), write("kept", 7), Update::Changed("shop/deleted".into(), None)];

        for event in events {
            assert!(!index.has_caught_up("shop", &read), "before {event:?}");
            index.update(event);
        }
        assert!(index.has_caught_up("shop", &read));

        index.update(Update::Changed("shop/kept".into(), None));
        index.update(write("later", 11));
        assert!(index.has_caught_up("shop", &read), "events after the read do not matter");
    }

    #[test]
    fn metadata_update_changes_no_spec() {
        let mut index = listed();

        assert_eq!(index.update(write("deny", 1)).len(), 1);
        assert_eq!(index.update(write("deny", 2)).len(), 0);
    }
}
