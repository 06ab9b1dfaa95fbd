//! Compares a translation of some Ingresses with their part of the stored objects.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use api_client::ObjectKey;
use ingress_config::{Host, VirtualHost, secret};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

use super::{index::Index, mirror::Mirror, scope::Scope};
use crate::{
    claim_order::ClaimOrder,
    snapshot::{Store, subset},
    translate::{Dependent, Translation, Warning},
    writes::{self, Write},
};

/// The work of one reconcile.
pub struct Plan {
    /// As in [`ClaimOrder::diff`].
    pub claim_writes: Vec<Write>,
    pub virtual_host_upserts: Vec<Write>,
    pub virtual_host_deletions: Vec<Write>,
    /// As in [`Translation::writes`].
    pub other_writes: Vec<Write>,
    pub new_warnings: Vec<Warning>,
}

#[derive(Default)]
pub struct Planner {
    claim_order: ClaimOrder,
    stored_claims: Mirror<ConfigMap>,
    /// The ConfigMaps that the last plan wrote. A write may fail, so they are compared again.
    unsettled_claims: BTreeSet<ObjectKey>,
    /// The desired Secrets by host. Those of the base have no host.
    secrets: Index<Option<Host>, ObjectKey>,
    published: Mirror<Secret>,
    /// The Secrets that the last plan wrote, or that have changed since.
    unsettled_secrets: BTreeSet<ObjectKey>,
    warnings: BTreeMap<Dependent, BTreeSet<Warning>>,
}

impl Planner {
    pub fn new(claim_order: ClaimOrder) -> Self {
        Self { claim_order, ..Self::default() }
    }

    pub fn claim_order(&self) -> &ClaimOrder {
        &self.claim_order
    }

    /// Returns the hosts outside the base whose Secrets may need a write. The next plan's scope must include them.
    pub fn unsettled_hosts(&mut self, published: &Store<Secret>) -> Vec<Host> {
        self.unsettled_secrets.extend(self.published.changed_keys(published));
        self.unsettled_secrets.iter().flat_map(|key| self.secrets.keys_of(key)).flatten().cloned().collect()
    }

    /// `translation` covers `base` and `scope`, or all objects if there is no scope.
    pub fn plan(
        &mut self,
        translation: Translation,
        scope: Option<&Scope>,
        base: &Scope,
        published: &Store<Secret>,
        stored_claims: &Store<ConfigMap>,
    ) -> Plan {
        let (upserts, deletions) = self.diff_secrets(&translation.virtual_hosts, scope, base, published);
        Plan {
            claim_writes: self.diff_claims(translation.claim_order, scope, stored_claims),
            virtual_host_upserts: upserts,
            virtual_host_deletions: deletions,
            other_writes: translation.writes,
            new_warnings: self.diff_warnings(translation.warnings, scope),
        }
    }

    fn diff_claims(&mut self, updated: ClaimOrder, scope: Option<&Scope>, stored: &Store<ConfigMap>) -> Vec<Write> {
        let mut keys = self.claim_order.replace(scope.map(|scope| &scope.hosts), updated);
        keys.append(&mut self.unsettled_claims);
        keys.extend(self.stored_claims.changed_keys(stored));

        let writes = self.claim_order.in_config_maps(&keys).diff(&subset(stored, keys));
        self.unsettled_claims = writes.iter().map(|write| write.key.clone()).collect();
        writes
    }

    fn diff_secrets(
        &mut self,
        virtual_hosts: &[VirtualHost],
        scope: Option<&Scope>,
        base: &Scope,
        published: &Store<Secret>,
    ) -> (Vec<Write>, Vec<Write>) {
        let mut keys = mem::take(&mut self.unsettled_secrets);
        if let Some(scope) = scope {
            for host in scope.hosts.iter().cloned().map(Some).chain([None]) {
                keys.extend(self.secrets.remove(&host));
            }
        } else {
            self.secrets = Index::default();
            keys.extend(published.keys().cloned());
        }

        for virtual_host in virtual_hosts {
            let host =
                Some(&virtual_host.host).filter(|host| matches!(host, Host::Exact(_)) && !base.hosts.contains(host));
            let key = ObjectKey::new(secret::NAMESPACE, secret::name(virtual_host));
            self.secrets.insert(host.cloned(), key.clone());
            keys.insert(key);
        }

        let (upserts, deletions) = writes::diff(virtual_hosts, &subset(published, keys));
        self.unsettled_secrets = upserts.iter().chain(&deletions).map(|write| write.key.clone()).collect();
        (upserts, deletions)
    }

    /// Returns the new warnings. The base keeps its earlier ones, because the Ingresses that were left out may have caused some.
    fn diff_warnings(&mut self, warnings: BTreeSet<Warning>, scope: Option<&Scope>) -> Vec<Warning> {
        let replaced: BTreeSet<Warning> = match scope {
            Some(scope) => {
                scope.ingresses.iter().filter_map(|key| self.warnings.remove(&Some(key.clone()))).flatten().collect()
            }
            None => mem::take(&mut self.warnings).into_values().flatten().collect(),
        };

        let mut new = Vec::new();
        for warning in warnings {
            let is_added = self.warnings.entry(warning.source.dependent()).or_default().insert(warning.clone());
            if is_added && !replaced.contains(&warning) {
                new.push(warning);
            }
        }
        new
    }
}
