//! Sets of Ingresses that are connected through the hosts that they name.

use std::collections::BTreeSet;

use api_client::ObjectKey;
use ingress_config::Host;

use super::index::Index;
use crate::translate::{Dependency, Dependent};

pub type DependencyIndex = Index<Dependent, Dependency>;

/// Ingresses and hosts, which need not exist.
#[derive(Default)]
pub struct Scope {
    pub ingresses: BTreeSet<ObjectKey>,
    pub hosts: BTreeSet<Host>,
}

impl Scope {
    /// Returns the base of a full translation: the port holders, and all that is connected to them, to a host that is not exact, or
    /// to a host of another kind of object.
    pub fn base(port_holders: BTreeSet<ObjectKey>, index: &DependencyIndex) -> Self {
        let wildcards = index.values_from(Dependency::Host(Host::SingleLabelWildcard(String::new())));
        let hosts = wildcards.map_while(as_host).chain(hosts_of(&None, index)).cloned().collect();

        let mut base = Self { ingresses: port_holders, hosts };
        base.close(index);
        base
    }

    /// Adds the hosts that the Ingresses name, and the Ingresses that name the hosts, until both are complete. Returns whether that
    /// added an Ingress.
    pub fn close(&mut self, index: &DependencyIndex) -> bool {
        let count = self.ingresses.len();
        self.hosts.extend(self.ingresses.iter().flat_map(|key| hosts_of(&Some(key.clone()), index)).cloned());

        let mut queue: Vec<Host> = self.hosts.iter().cloned().collect();
        while let Some(host) = queue.pop() {
            for key in index.keys_of(&Dependency::Host(host)).flatten() {
                if self.ingresses.insert(key.clone()) {
                    let hosts = hosts_of(&Some(key.clone()), index);
                    queue.extend(hosts.filter(|host| self.hosts.insert((*host).clone())).cloned());
                }
            }
        }
        self.ingresses.len() > count
    }

    /// Whether a change in this scope leaves the translation of `base`, and of all other scopes, as it is.
    pub fn is_independent_of(&self, base: &Self) -> bool {
        self.ingresses.is_disjoint(&base.ingresses)
            && self.hosts.iter().all(|host| matches!(host, Host::Exact(_)) && !base.hosts.contains(host))
    }
}

fn hosts_of<'a>(dependent: &Dependent, index: &'a DependencyIndex) -> impl Iterator<Item = &'a Host> + use<'a> {
    index.values_of(dependent).iter().filter_map(as_host)
}

fn as_host(dependency: &Dependency) -> Option<&Host> {
    match dependency {
        Dependency::Host(host) => Some(host),
        _ => None,
    }
}
