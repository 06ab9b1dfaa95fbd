//! The indexes of sandboxes and containers. They are B-trees, which find ID prefixes and shrink as Pods are removed.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    ops::Bound,
    sync::Arc,
};

use cri::labels;

use super::{Container, Sandbox};

#[derive(Default)]
pub(super) struct Table {
    pub pods: BTreeMap<Arc<str>, Pod>,
    pub containers: BTreeMap<Arc<str>, Arc<Container>>,
    /// Sandbox IDs by Pod UID, so that the kubelet's per-Pod queries need no full scan.
    by_uid: BTreeMap<Box<str>, Vec<Arc<str>>>,
    /// Containers that serve HTTP, by address.
    pub serving: BTreeMap<SocketAddr, Arc<Container>>,
}

/// A sandbox and its containers.
pub(super) struct Pod {
    pub sandbox: Arc<Sandbox>,
    pub containers: Vec<Arc<Container>>,
}

impl Table {
    pub fn insert_sandbox(&mut self, sandbox: Arc<Sandbox>) {
        let id = sandbox.record.id.clone();
        self.by_uid.entry(sandbox.uid().into()).or_insert_with(|| Vec::with_capacity(1)).push(id.clone());
        self.pods.insert(id, Pod { sandbox, containers: Vec::new() });
    }

    pub fn insert_container(&mut self, container: Arc<Container>) {
        if let Some(pod) = self.pods.get_mut(container.sandbox.id()) {
            pod.containers.push(container.clone());
        }
        self.containers.insert(container.record.id.clone(), container);
    }

    pub fn remove_container(&mut self, container: &Container) {
        self.containers.remove(container.id());
        if let Some(pod) = self.pods.get_mut(container.sandbox.id()) {
            pod.containers.retain(|other| other.id() != container.id());
        }
    }

    pub fn remove_sandbox(&mut self, sandbox: &Sandbox) {
        self.pods.remove(sandbox.id());
        if let Some(ids) = self.by_uid.get_mut(sandbox.uid()) {
            ids.retain(|id| *id != sandbox.record.id);
            if ids.is_empty() {
                self.by_uid.remove(sandbox.uid());
            }
        }
    }

    /// Returns the sandboxes of one Pod.
    pub fn with_uid<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Pod> + use<'a> {
        self.by_uid.get(uid).into_iter().flatten().filter_map(|id| self.pods.get(id))
    }

    /// Returns the sandboxes with the ID prefix `id`, narrowed to one Pod if `selector` has a Pod UID.
    pub fn select_pods<'a>(&'a self, id: &'a str, selector: &HashMap<String, String>) -> Vec<&'a Pod> {
        match selector.get(labels::POD_UID) {
            Some(uid) => self.with_uid(uid).filter(|pod| pod.sandbox.id().starts_with(id)).collect(),
            None => with_prefix(&self.pods, id).collect(),
        }
    }

    /// Like [`Self::select_pods`], for the containers with the ID prefix `id`.
    pub fn select_containers(
        &self,
        id: &str,
        sandbox_id: &str,
        selector: &HashMap<String, String>,
    ) -> Vec<Arc<Container>> {
        if id.is_empty() {
            return self
                .select_pods(sandbox_id, selector)
                .into_iter()
                .flat_map(|pod| &pod.containers)
                .cloned()
                .collect();
        }
        with_prefix(&self.containers, id).filter(|found| found.sandbox.id().starts_with(sandbox_id)).cloned().collect()
    }
}

/// Looks up an ID. Like other runtimes, this accepts a unique prefix.
pub(super) fn find<'a, V>(map: &'a BTreeMap<Arc<str>, V>, id: &'a str) -> Option<&'a V> {
    map.get(id).or_else(|| {
        let mut matching = with_prefix(map, id);
        matching.next().filter(|_| !id.is_empty() && matching.next().is_none())
    })
}

fn with_prefix<'a, V>(map: &'a BTreeMap<Arc<str>, V>, prefix: &'a str) -> impl Iterator<Item = &'a V> {
    let rest = map.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    rest.take_while(move |(id, _)| id.starts_with(prefix)).map(|(_, value)| value)
}

/// Returns whether `labels` contains every pair of `selector`.
pub(super) fn labels_match(selector: &HashMap<String, String>, labels: &HashMap<String, String>) -> bool {
    selector.iter().all(|(name, value)| labels.get(name) == Some(value))
}
