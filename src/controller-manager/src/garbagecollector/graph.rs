//! The garbage collector's ownership graph. Performs no I/O: each update returns the objects that need processing.
//!
//! The graph has a node for every object in the cluster, so nodes store only identity, owners and deletion state.
//! Dependents are indexed by owner UID even if the owner has not been observed.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
};

use crate::inventory::{Meta, Owner, Resource};

/// The finalizer for orphan deletion, which keeps the dependents.
pub const ORPHAN: &str = "orphan";
/// The finalizer for foreground deletion, which deletes the dependents first.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Number of deleted owners to remember, which saves an API request for each of their dependents.
const MAX_ABSENT_OWNERS: usize = 1024;

/// An object UID, shared between the object's node and the references to it.
pub type Uid = Arc<str>;

/// An object in the graph.
#[derive(Debug, Clone)]
pub struct Node {
    /// The object's API resource.
    pub resource: Arc<Resource>,
    /// Empty for cluster-scoped objects.
    pub namespace: Arc<str>,
    /// The object's name.
    pub name: Box<str>,
    /// The object's owner references.
    pub owners: Box<[OwnerRef]>,
    /// Whether the object has a deletion timestamp.
    pub deleting: bool,
    /// Whether the object is terminating with the [`FOREGROUND`] finalizer.
    pub foreground: bool,
    /// Whether the object is terminating with the [`ORPHAN`] finalizer.
    pub orphaning: bool,
}

/// An owner reference with interned strings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerRef {
    pub uid: Uid,
    pub api_version: Arc<str>,
    pub kind: Arc<str>,
    pub name: Box<str>,
    /// The value of `blockOwnerDeletion`.
    pub blocks: bool,
}

impl PartialEq<&Owner> for &OwnerRef {
    fn eq(&self, owner: &&Owner) -> bool {
        *self.uid == *owner.uid
            && *self.api_version == *owner.api_version
            && *self.kind == *owner.kind
            && *self.name == *owner.name
            && self.blocks == owner.block_owner_deletion
    }
}

/// The objects that a graph update leaves to process.
#[derive(Debug, Default, PartialEq)]
pub struct Work {
    /// Objects that may need to be deleted.
    pub delete: Vec<Uid>,
    /// Owners whose dependents must be orphaned.
    pub orphan: Vec<Uid>,
    /// Objects, by UID, that refer to an owner in another namespace.
    pub cross_namespace: Vec<(Uid, OwnerRef)>,
}

/// All objects and the ownership edges between them.
#[derive(Debug, Default)]
pub struct Graph {
    nodes: HashMap<Uid, Node>,
    /// Dependent UIDs by owner UID.
    dependents: HashMap<Uid, HashSet<Uid>>,
    strings: HashSet<Arc<str>>,
    /// Recently deleted owners, evicted in the order of `absent_order`.
    absent_owners: HashSet<Uid>,
    absent_order: VecDeque<Uid>,
}

impl Graph {
    /// Looks up an object by UID.
    pub fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// Returns the UIDs of an object's dependents.
    pub fn dependents(&self, uid: &str) -> impl Iterator<Item = &Uid> {
        self.dependents.get(uid).into_iter().flatten()
    }

    /// Returns the dependents that block an object's foreground deletion.
    pub fn blocking(&self, uid: &str) -> Vec<Uid> {
        let blocks = |dependent: &&Uid| {
            let node = self.nodes.get(*dependent);
            node.is_some_and(|node| node.owners.iter().any(|owner| &*owner.uid == uid && owner.blocks))
        };
        self.dependents(uid).filter(blocks).cloned().collect()
    }

    /// Returns whether this UID belongs to a recently deleted owner. UIDs are never reused.
    pub fn is_absent(&self, uid: &str) -> bool {
        self.absent_owners.contains(uid)
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.nodes.len()
    }

    fn intern(&mut self, text: &str) -> Arc<str> {
        if let Some(interned) = self.strings.get(text) {
            return interned.clone();
        }
        let interned: Arc<str> = text.into();
        self.strings.insert(interned.clone());
        interned
    }

    fn intern_owner(&mut self, reference: &Owner) -> OwnerRef {
        let known = self.nodes.get_key_value(reference.uid.as_str()).map(|(uid, _)| uid.clone());
        let known = known.or_else(|| self.dependents.get_key_value(reference.uid.as_str()).map(|(uid, _)| uid.clone()));
        OwnerRef {
            uid: known.unwrap_or_else(|| reference.uid.as_str().into()),
            api_version: self.intern(&reference.api_version),
            kind: self.intern(&reference.kind),
            name: reference.name.as_str().into(),
            blocks: reference.block_owner_deletion,
        }
    }

    /// Adds or updates an object.
    pub fn upsert(&mut self, resource: &Arc<Resource>, meta: &Meta) -> Work {
        let mut work = Work::default();
        let deleting = meta.deletion_timestamp.is_some();
        let is_blocked_by = |finalizer: &str| deleting && meta.finalizers.iter().any(|name| name == finalizer);
        let (foreground, orphaning) = (is_blocked_by(FOREGROUND), is_blocked_by(ORPHAN));
        if let Some(node) = self.nodes.get(meta.uid.as_str())
            && (node.deleting, node.foreground, node.orphaning) == (deleting, foreground, orphaning)
            && node.owners.iter().eq(&meta.owner_references)
        {
            // Most updates do not affect ownership or deletion.
            return work;
        }

        let owners: Box<[OwnerRef]> = meta.owner_references.iter().map(|owner| self.intern_owner(owner)).collect();
        let uid: Uid =
            match (self.nodes.get_key_value(meta.uid.as_str()), self.dependents.get_key_value(meta.uid.as_str())) {
                (Some((uid, _)), _) => uid.clone(),
                (None, Some((uid, _))) => uid.clone(),
                (None, None) => meta.uid.as_str().into(),
            };

        let node = Node {
            resource: resource.clone(),
            namespace: self.intern(&meta.namespace),
            name: meta.name.as_str().into(),
            owners,
            deleting,
            foreground,
            orphaning,
        };
        let before = self.nodes.insert(uid.clone(), node);
        let node = self.nodes[&uid].clone();
        if before.is_none() {
            // Recheck dependents whose reference has this UID but a different kind, name or namespace.
            for dependent in self.dependents.get(&uid).into_iter().flatten() {
                let is_mismatched = |dependent: &Node| {
                    dependent
                        .owners
                        .iter()
                        .any(|owner| owner.uid == uid && !refers_to(owner, &dependent.namespace, &node))
                };
                if self.nodes.get(dependent).is_some_and(is_mismatched) {
                    work.delete.push(dependent.clone());
                }
            }
        }

        let old_owners = before.as_ref().map(|before| before.owners.clone()).unwrap_or_default();
        for old in &old_owners {
            let current = node.owners.iter().find(|owner| owner.uid == old.uid);
            if current.is_none() {
                self.remove_dependent(&old.uid, &uid);
            }
            // An owner in foreground deletion is no longer blocked by this object.
            if old.blocks
                && current.is_none_or(|current| !current.blocks)
                && self.nodes.get(&old.uid).is_some_and(|owner| owner.foreground)
            {
                work.delete.push(old.uid.clone());
            }
        }

        for owner in node.owners.iter().filter(|owner| !old_owners.iter().any(|old| old.uid == owner.uid)) {
            self.dependents.entry(owner.uid.clone()).or_default().insert(uid.clone());
            match self.nodes.get(&owner.uid) {
                Some(known) if refers_to(owner, &node.namespace, known) => {}
                Some(known) => {
                    if known.resource.namespaced && known.namespace != node.namespace {
                        work.cross_namespace.push((uid.clone(), owner.clone()));
                    }
                    work.delete.push(uid.clone());
                }
                None => work.delete.push(uid.clone()),
            }
        }

        self.enqueue_deletion_transitions(&uid, before.as_ref(), &node, &mut work);
        work
    }

    fn enqueue_deletion_transitions(&self, uid: &Uid, before: Option<&Node>, node: &Node, work: &mut Work) {
        if node.orphaning && !before.is_some_and(|before| before.orphaning) {
            work.orphan.push(uid.clone());
        } else if node.foreground && !before.is_some_and(|before| before.foreground) {
            work.delete.extend(self.dependents(uid).cloned());
            work.delete.push(uid.clone());
        }
    }

    /// Removes a deleted object.
    pub fn remove(&mut self, uid: &str) -> Work {
        let mut work = Work::default();
        let Some((uid, node)) = self.nodes.remove_entry(uid) else { return work };
        self.nodes.shrink_to(self.nodes.len() * 4);
        for owner in &node.owners {
            self.remove_dependent(&owner.uid, &uid);
            if self.nodes.get(&owner.uid).is_some_and(|owner| owner.foreground) {
                work.delete.push(owner.uid.clone());
            }
        }

        if let Some(dependents) = self.dependents.get(&uid) {
            work.delete.extend(dependents.iter().cloned());
            if self.absent_owners.insert(uid.clone()) {
                self.absent_order.push_back(uid);
            }
            if self.absent_order.len() > MAX_ABSENT_OWNERS
                && let Some(oldest) = self.absent_order.pop_front()
            {
                self.absent_owners.remove(&oldest);
            }
        }
        work
    }

    /// Removes the objects of `resource` that are missing from a full list.
    pub fn retain_listed(&mut self, resource: &Resource, uids: &HashSet<String>) -> Work {
        let missing: Vec<Uid> = self
            .nodes
            .iter()
            .filter(|(uid, node)| {
                node.resource.plural == resource.plural
                    && node.resource.group == resource.group
                    && !uids.contains(&***uid)
            })
            .map(|(uid, _)| uid.clone())
            .collect();

        let mut work = Work::default();
        for uid in missing {
            work.delete.extend(self.remove(&uid).delete);
        }
        work
    }

    fn remove_dependent(&mut self, owner: &Uid, uid: &Uid) {
        if let Some(dependents) = self.dependents.get_mut(owner) {
            dependents.remove(uid);
            if dependents.is_empty() {
                self.dependents.remove(owner);
            }
        }
    }
}

/// Returns whether an owner reference from an object in `namespace` matches `node`.
fn refers_to(owner: &OwnerRef, namespace: &str, node: &Node) -> bool {
    let (group, _) = apimachinery::kinds::split_api_version(&owner.api_version);
    group == node.resource.group
        && *owner.kind == *node.resource.kind
        && owner.name == node.name
        && (!node.resource.namespaced || *node.namespace == *namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_maps() -> Arc<Resource> {
        let strings = |strings: &[&str]| strings.iter().map(|string| (*string).to_owned()).collect();
        Arc::new(Resource {
            group: String::new(),
            version: "v1".to_owned(),
            kind: "ConfigMap".to_owned(),
            plural: "configmaps".to_owned(),
            namespaced: true,
            verbs: strings(&["get", "list", "watch", "delete"]),
        })
    }

    fn map(name: &str, owners: &[(&str, bool)]) -> Meta {
        let owner = |(name, blocks): &(&str, bool)| Owner {
            api_version: "v1".to_owned(),
            kind: "ConfigMap".to_owned(),
            name: (*name).to_owned(),
            uid: format!("u-{name}"),
            block_owner_deletion: *blocks,
        };

        Meta {
            namespace: "n".to_owned(),
            name: name.to_owned(),
            uid: format!("u-{name}"),
            owner_references: owners.iter().map(owner).collect(),
            ..Meta::default()
        }
    }

    fn terminating(mut meta: Meta, finalizer: &str) -> Meta {
        meta.deletion_timestamp = Some("2026-01-01T00:00:00Z".to_owned());
        meta.finalizers = vec![finalizer.to_owned()];
        meta
    }

    fn uids(list: &[Uid]) -> Vec<&str> {
        let mut list: Vec<_> = list.iter().map(|uid| &**uid).collect();
        list.sort_unstable();
        list
    }

    #[test]
    fn deleting_owner_enqueues_dependents() {
        let mut graph = Graph::default();
        assert_eq!(graph.upsert(&config_maps(), &map("a", &[])), Work::default());
        assert_eq!(graph.upsert(&config_maps(), &map("b", &[("a", false)])), Work::default());
        assert_eq!(uids(&graph.remove("u-a").delete), ["u-b"]);
        assert!(graph.is_absent("u-a"));
    }

    #[test]
    fn object_with_unknown_owner_is_enqueued() {
        let mut graph = Graph::default();
        assert_eq!(uids(&graph.upsert(&config_maps(), &map("b", &[("a", false)])).delete), ["u-b"]);
        assert_eq!(graph.upsert(&config_maps(), &map("a", &[])), Work::default(), "the owner matches the reference");
        let mut elsewhere = map("c", &[("a", false)]);
        elsewhere.namespace = "other".to_owned();
        let work = graph.upsert(&config_maps(), &elsewhere);
        assert_eq!((uids(&work.delete), work.cross_namespace.len()), (vec!["u-c"], 1));
    }

    #[test]
    fn foreground_deletion_waits_for_blocking_dependents() {
        let mut graph = Graph::default();
        graph.upsert(&config_maps(), &map("a", &[]));
        graph.upsert(&config_maps(), &map("b", &[("a", true)]));
        graph.upsert(&config_maps(), &map("c", &[("a", false)]));
        let work = graph.upsert(&config_maps(), &terminating(map("a", &[]), FOREGROUND));
        assert_eq!(uids(&work.delete), ["u-a", "u-b", "u-c"]);
        assert_eq!(uids(&graph.blocking("u-a")), ["u-b"]);
        let unblocked = graph.upsert(&config_maps(), &map("b", &[("a", false)]));
        assert_eq!(uids(&unblocked.delete), ["u-a"], "the owner is no longer blocked");
        assert_eq!(uids(&graph.remove("u-c").delete), ["u-a"]);
    }

    #[test]
    fn orphaning_is_enqueued_once() {
        let mut graph = Graph::default();
        graph.upsert(&config_maps(), &map("b", &[("a", true)]));
        let orphaning = terminating(map("a", &[]), ORPHAN);
        assert_eq!(uids(&graph.upsert(&config_maps(), &orphaning).orphan), ["u-a"]);
        assert_eq!(graph.upsert(&config_maps(), &orphaning), Work::default());
        graph.upsert(&config_maps(), &map("b", &[]));
        assert_eq!(graph.dependents("u-a").count(), 0);
    }

    #[test]
    fn object_missing_from_list_is_removed() {
        let mut graph = Graph::default();
        graph.upsert(&config_maps(), &map("a", &[]));
        graph.upsert(&config_maps(), &map("b", &[("a", false)]));
        let work = graph.retain_listed(&config_maps(), &HashSet::from(["u-b".to_owned()]));
        assert_eq!((uids(&work.delete), graph.len()), (vec!["u-b"], 1));
    }
}
