//! Groups Pods by namespace and labels, so that a selector is matched once per workload instead of once per Pod.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use apimachinery::selectors::matches_selector;
use component_helpers::labels::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::pod::PodInfo;

/// Identifies the Pods that have the same namespace and labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(u64, u64);

impl GroupId {
    /// Hashes a namespace and labels to 128 bits.
    pub fn new(namespace: &str, labels: &Labels) -> Self {
        let mut hasher = DefaultHasher::new();
        (namespace, labels).hash(&mut hasher);
        let first = hasher.finish();
        hasher.write_u8(0);
        Self(first, hasher.finish())
    }
}

/// The groups of all Pods that are assigned to nodes, by namespace.
#[derive(Debug, Default)]
pub struct LabelGroups(HashMap<String, HashMap<GroupId, Group>>);

#[derive(Debug)]
struct Group {
    labels: Labels,
    pods: usize,
}

impl LabelGroups {
    /// Adds a Pod to its group.
    pub fn add(&mut self, pod: &PodInfo) {
        let groups = self.0.entry(pod.namespace.clone()).or_default();
        groups.entry(pod.group).or_insert_with(|| Group { labels: pod.labels().clone(), pods: 0 }).pods += 1;
    }

    /// Removes a Pod that was added before.
    pub fn remove(&mut self, pod: &PodInfo) {
        let Some(groups) = self.0.get_mut(&pod.namespace) else { return };
        let Some(group) = groups.get_mut(&pod.group) else { return };
        group.pods -= 1;

        if group.pods == 0 {
            groups.remove(&pod.group);
        }
        if groups.is_empty() {
            self.0.remove(&pod.namespace);
        }
    }

    /// Returns the groups in `namespace` that `selector` matches.
    pub fn matching(&self, namespace: &str, selector: &LabelSelector) -> impl Iterator<Item = GroupId> {
        let groups = self.0.get(namespace).into_iter().flatten();
        groups.filter(move |(_, group)| matches_selector(Some(selector), &group.labels)).map(|(id, _)| *id)
    }
}

/// The number of Pods of each group on one node, sorted by group. Terminating Pods are not counted.
#[derive(Debug, Clone, Default)]
pub struct GroupCounts(Vec<(GroupId, u32)>);

impl GroupCounts {
    /// Counts a Pod.
    pub fn add(&mut self, pod: &PodInfo) {
        match self.position(pod.group) {
            _ if pod.terminating() => {}
            Ok(index) => self.0[index].1 += 1,
            Err(index) => self.0.insert(index, (pod.group, 1)),
        }
    }

    /// Reverts [`Self::add`].
    pub fn remove(&mut self, pod: &PodInfo) {
        match self.position(pod.group) {
            _ if pod.terminating() => {}
            Ok(index) if self.0[index].1 > 1 => self.0[index].1 -= 1,
            Ok(index) => _ = self.0.remove(index),
            Err(_) => {}
        }
    }

    /// Returns the number of Pods in `groups`, which must be sorted and distinct.
    pub fn sum(&self, groups: &[GroupId]) -> i64 {
        if groups.len() <= self.0.len() {
            let found = groups.iter().filter_map(|group| self.position(*group).ok());
            found.map(|index| i64::from(self.0[index].1)).sum()
        } else {
            let found = self.0.iter().filter(|(group, _)| groups.binary_search(group).is_ok());
            found.map(|(_, count)| i64::from(*count)).sum()
        }
    }

    fn position(&self, group: GroupId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&group, |(group, _)| *group)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use serde_json::{from_value, json};

    use super::*;
    use crate::cache::Cache;

    #[test]
    fn counts_equal_a_scan_of_the_pods() {
        let mut random = StdRng::seed_from_u64(1);
        let mut cache = Cache::default();
        for name in ["0", "1", "2"] {
            cache.set_node(&from_value(json!({"metadata": {"name": name}})).unwrap());
        }

        for _ in 0..2_000 {
            let mut pick = |count: u32| random.random_range(0..count).to_string();
            let uid = pick(30);
            if pick(4) == "0" {
                cache.forget(&uid);
            } else {
                let deleted = (pick(5) == "0").then_some("2026-01-01T00:00:00Z");
                let labels = json!({"app": pick(2), "version": pick(4)});
                let metadata =
                    json!({"uid": uid, "namespace": pick(2), "labels": labels, "deletionTimestamp": deleted});
                cache.add_pod(&pick(3), Arc::new(PodInfo::new(from_value(json!({"metadata": metadata})).unwrap())));
            }

            let namespace = pick(2);
            let selector = from_value(json!({"matchLabels": {"app": pick(2)}})).unwrap();
            let groups = cache.matching_groups(&namespace, &selector);
            for node in cache.nodes() {
                let matching = node.pods.values().filter(|pod| {
                    pod.namespace == namespace && !pod.terminating() && matches_selector(Some(&selector), pod.labels())
                });
                assert_eq!(node.groups.sum(&groups), i64::try_from(matching.count()).unwrap());
            }
        }

        (0..30).for_each(|uid| _ = cache.forget(&uid.to_string()));
        assert_eq!(cache.matching_groups("0", &LabelSelector::default()), []);
    }
}
