//! The sets of Pod IPs and named ports that rules refer to. Policies with equal peers or port names share a set.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
};

use nftables::{Data, Family, Field, Key, Protocol, SetSpec, Table};

use super::{FAMILIES, set_name};
use crate::{
    cluster::Cluster,
    pod::PodInfo,
    policy::{NamespaceScope, PodSelector},
};

/// The definition of a set, which exists once per IP family.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum PodSet {
    /// The IPs of the selected Pods.
    Peers(PodSelector),
    /// The pairs `IP . port` of all Pods that have a port with this protocol and name.
    NamedPort(Protocol, String),
}

impl PodSet {
    /// The only namespace whose Pods can be members, if there is one.
    fn namespace(&self) -> Option<String> {
        match self {
            Self::Peers(PodSelector { namespaces: NamespaceScope::Named(name), .. }) => Some(name.clone()),
            _ => None,
        }
    }

    /// The elements that `pod` has if it is a member.
    fn keys(&self, ip: IpAddr, pod: &PodInfo) -> Vec<Key> {
        match self {
            Self::Peers(_) => vec![ip.into()],
            Self::NamedPort(protocol, name) => {
                pod.resolve_port(name, *protocol).map(|port| SocketAddr::new(ip, port).into()).collect()
            }
        }
    }
}

#[derive(Debug)]
struct Entry {
    definition: PodSet,
    name: String,
    users: usize,
}

impl Entry {
    fn add_pod(&self, table: &mut Table, cluster: &Cluster, ip: IpAddr, pod: &PodInfo) {
        if matches!(&self.definition, PodSet::Peers(peers) if !peers.matches(pod, cluster.namespace_labels(pod))) {
            return;
        }
        for key in self.definition.keys(ip, pod) {
            table.insert(&set_name(&self.name, Family::of(ip)), key, Data::None);
        }
    }
}

/// The reference-counted sets.
#[derive(Debug, Default)]
pub(super) struct PodSets {
    /// By [`PodSet::namespace`].
    entries: HashMap<Option<String>, Vec<Entry>>,
    last_id: u64,
}

impl PodSets {
    /// Returns the set's name, after creating and filling it for its first user.
    pub fn acquire(&mut self, table: &mut Table, cluster: &Cluster, definition: &PodSet) -> String {
        let entries = self.entries.entry(definition.namespace()).or_default();
        if let Some(entry) = entries.iter_mut().find(|entry| entry.definition == *definition) {
            entry.users += 1;
            return entry.name.clone();
        }

        self.last_id += 1;
        let (name, fields) = match definition {
            PodSet::Peers(_) => (format!("peers-{}", self.last_id), &[][..]),
            PodSet::NamedPort(..) => (format!("named-port-{}", self.last_id), &[Field::Dport][..]),
        };
        for family in FAMILIES {
            table.define_set(&set_name(&name, family), SetSpec::set(&[&[Field::Daddr(family)], fields].concat()));
        }

        let entry = Entry { definition: definition.clone(), name: name.clone(), users: 1 };
        let add = |(ip, pod)| entry.add_pod(table, cluster, ip, pod);
        match definition.namespace() {
            Some(namespace) => cluster.pods.in_namespace(&namespace).for_each(add),
            None => cluster.pods.all().for_each(add),
        }
        entries.push(entry);
        name
    }

    pub fn release(&mut self, table: &mut Table, definition: &PodSet) {
        let namespace = definition.namespace();
        let Some(entries) = self.entries.get_mut(&namespace) else { return };
        let Some(index) = entries.iter().position(|entry| entry.definition == *definition) else { return };

        entries[index].users -= 1;
        if entries[index].users == 0 {
            let entry = entries.swap_remove(index);
            FAMILIES.into_iter().for_each(|family| table.remove_set(&set_name(&entry.name, family)));
        }
        if entries.is_empty() {
            self.entries.remove(&namespace);
        }
    }

    pub fn add_pod(&self, table: &mut Table, cluster: &Cluster, ip: IpAddr, pod: &PodInfo) {
        self.candidates(pod).for_each(|entry| entry.add_pod(table, cluster, ip, pod));
    }

    /// Matches no selector, because the labels of the Pod's Namespace may have changed since it was added.
    pub fn remove_pod(&self, table: &mut Table, ip: IpAddr, pod: &PodInfo) {
        for entry in self.candidates(pod) {
            for key in entry.definition.keys(ip, pod) {
                table.remove(&set_name(&entry.name, Family::of(ip)), &key);
            }
        }
    }

    fn candidates(&self, pod: &PodInfo) -> impl Iterator<Item = &Entry> {
        [None, Some(pod.namespace.clone())].into_iter().filter_map(|namespace| self.entries.get(&namespace)).flatten()
    }
}
