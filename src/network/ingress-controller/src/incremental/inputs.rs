//! Maps the differences between two snapshots to the Ingresses that they affect.

use std::{collections::BTreeMap, mem, sync::Arc};

use ingress_config::Certificate;
use k8s_openapi::api::networking::v1::Ingress;
use network_policy::BackendPod;

use super::{
    mirror::Mirror,
    scope::{DependencyIndex, Scope},
};
use crate::{
    acme::Record,
    local_ca,
    snapshot::{DataTooLarge, PodSelector, SecretData, SecretError, ServicePorts, Snapshot, Store},
    translate::{Dependency, selects_traefik},
};

/// The previous snapshot.
#[derive(Default)]
pub struct Inputs {
    ingresses: Mirror<Ingress>,
    services: Mirror<ServicePorts>,
    namespace_labels: Mirror<BTreeMap<String, String>>,
    certificates: Mirror<Result<Certificate, SecretError>>,
    secrets: Mirror<Result<SecretData, DataTooLarge>>,
    config_maps: Mirror<Result<BTreeMap<String, String>, DataTooLarge>>,
    backend_pods: Mirror<BackendPod>,
    acme_records: Mirror<Record>,
    local_ca: Arc<local_ca::State>,
    /// The remaining fields, whose readers are not recorded.
    untracked: Snapshot,
}

impl Inputs {
    /// Adopts `snapshot`, and returns the Ingresses and hosts whose inputs have changed. `None` stands for all.
    pub fn update(&mut self, snapshot: &Snapshot, index: &DependencyIndex) -> Option<Scope> {
        let untracked = untracked(snapshot);
        let mut affects_all = mem::replace(&mut self.untracked, untracked) != self.untracked;

        let mut changed = Vec::new();
        for change in self.services.update(&snapshot.services) {
            affects_all |= change.involves(selects_traefik);
            changed.push(Dependency::Service(change.key));
        }
        let namespaces = self.namespace_labels.changed_keys(&snapshot.namespace_labels);
        changed.extend(namespaces.map(|key| Dependency::NamespaceLabels(key.name)));
        changed.extend(self.certificates.changed_keys(&snapshot.certificates).map(Dependency::Certificate));
        changed.extend(self.secrets.changed_keys(&snapshot.secrets).map(Dependency::Secret));
        changed.extend(self.config_maps.changed_keys(&snapshot.config_maps).map(Dependency::ConfigMap));
        changed.extend(self.acme_records.changed_keys(&snapshot.acme.records).map(Dependency::AcmeRecord));
        for change in self.backend_pods.update(&snapshot.backend_pods) {
            let selectors = pod_selectors(&change.key.namespace, index);
            let matching = selectors.filter(|selector| change.involves(|pod| pod.has_labels(&selector.labels)));
            changed.extend(matching.cloned().map(Dependency::Pods));
        }

        let local_ca = mem::replace(&mut self.local_ca, snapshot.local_ca.clone());
        let mut scope = Scope {
            ingresses: self.ingresses.changed_keys(&snapshot.ingresses).collect(),
            hosts: local_ca.changed_hosts(&snapshot.local_ca).cloned().collect(),
        };
        for dependent in changed.iter().flat_map(|dependency| index.keys_of(dependency)) {
            scope.ingresses.insert(dependent.clone()?);
        }
        (!affects_all).then_some(scope)
    }
}

fn untracked(snapshot: &Snapshot) -> Snapshot {
    Snapshot {
        ingresses: Store::default(),
        services: Store::default(),
        namespace_labels: Store::default(),
        certificates: Store::default(),
        secrets: Store::default(),
        config_maps: Store::default(),
        backend_pods: Store::default(),
        acme: Arc::default(),
        local_ca: Arc::default(),
        ..snapshot.clone()
    }
}

fn pod_selectors<'a>(namespace: &'a str, index: &'a DependencyIndex) -> impl Iterator<Item = &'a PodSelector> {
    let first = Dependency::Pods(PodSelector { namespace: namespace.to_owned(), labels: BTreeMap::new() });
    index.values_from(first).map_while(move |dependency| match dependency {
        Dependency::Pods(selector) if selector.namespace == namespace => Some(selector),
        _ => None,
    })
}
