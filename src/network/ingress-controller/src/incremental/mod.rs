//! Limits each translation to the Ingresses that a change can affect.
//!
//! An Ingress that names only exact hosts affects no other host. It depends on the Ingresses that name one of its hosts, and on the
//! **base**: the objects of all other kinds, the Ingresses with a wildcard or the default host, the
//! [holders of the ports](Translation::port_holders), and the Ingresses that share a host with any of these.
//!
//! So [`translate`] gets a snapshot with the base and the **outdated** Ingresses, and returns for those what it would return for all.
//! Each translation records its [dependencies](Dependency), whose index leads from a changed object to the outdated Ingresses. If a
//! change reaches the base, or an input whose readers are not recorded, all Ingresses are translated.
//!
//! Nothing that was translated is cached. An Ingress stays outdated until its status and its virtual hosts need no write.

mod index;
mod inputs;
mod mirror;
mod plan;
mod scope;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use ingress_config::Host;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

pub use self::plan::Plan;
use self::{
    inputs::Inputs,
    plan::Planner,
    scope::{DependencyIndex, Scope},
};
use crate::{
    acme::Subject,
    claim_order::ClaimOrder,
    snapshot::{Snapshot, Store, subset},
    translate::{Dependency, Source, Translation, translate},
};

/// The state between translations. A reconcile calls [`Self::translate`] until its snapshot is complete, and then [`Self::commit`].
pub struct Translator {
    inputs: Inputs,
    dependencies: DependencyIndex,
    /// As of the last translation of all Ingresses.
    base: Scope,
    /// `None` stands for all Ingresses. It only grows until a commit.
    outdated: Option<Scope>,
    certificate_requests: BTreeMap<Subject, Arc<Source>>,
    local_certificate_requests: BTreeSet<Host>,
    planner: Planner,
}

impl Translator {
    /// `claim_order` is loaded once. Afterwards this copy is authoritative, because the cached ConfigMaps lag behind the writes.
    pub fn new(claim_order: ClaimOrder) -> Self {
        Self {
            inputs: Inputs::default(),
            dependencies: DependencyIndex::default(),
            base: Scope::default(),
            outdated: None,
            certificate_requests: BTreeMap::new(),
            local_certificate_requests: BTreeSet::new(),
            planner: Planner::new(claim_order),
        }
    }

    /// Translates the base and the outdated Ingresses. The result's watches and certificate requests are those of all objects.
    pub fn translate(
        &mut self,
        snapshot: &Snapshot,
        published: &Store<Secret>,
        enabled: bool,
        now: Timestamp,
    ) -> Translation {
        // After a panic, all Ingresses are outdated.
        let mut outdated = self.outdated_scope(snapshot, published);
        self.widen(&mut outdated);

        // The hosts of a changed Ingress are known only once it has been translated, and may lead to further Ingresses.
        loop {
            let mut input = snapshot.clone();
            if let Some(scope) = &outdated {
                input.ingresses = subset(&snapshot.ingresses, scope.ingresses.union(&self.base.ingresses).cloned());
            }
            let mut translation = translate(&input, self.planner.claim_order(), enabled, now);

            self.index_dependencies(outdated.as_ref(), &mut translation);
            if !self.widen(&mut outdated) {
                self.add_requests_of_others(outdated.as_ref(), &mut translation);
                self.outdated = outdated;
                return translation;
            }
        }
    }

    /// Accepts the result of the last [`Self::translate`], which had the same `published`.
    pub fn commit(
        &mut self,
        translation: Translation,
        published: &Store<Secret>,
        stored_claims: &Store<ConfigMap>,
    ) -> Plan {
        let translated = self.outdated.take();
        let has_port_holders = translation.port_holders.is_some();
        let plan = self.planner.plan(translation, translated.as_ref(), &self.base, published, stored_claims);

        let statuses = plan.other_writes.iter().filter(|write| write.kind == "Ingress");
        let ingresses = statuses.map(|write| write.key.clone()).filter(|key| !self.base.ingresses.contains(key));
        self.outdated = has_port_holders.then(|| Scope { ingresses: ingresses.collect(), hosts: BTreeSet::new() });
        plan
    }

    /// Takes [`Self::outdated`], and adds the changes since the last translation.
    fn outdated_scope(&mut self, snapshot: &Snapshot, published: &Store<Secret>) -> Option<Scope> {
        let previous = self.outdated.take();
        let changed = self.inputs.update(snapshot, &self.dependencies);
        let unsettled_hosts = self.planner.unsettled_hosts(published);
        let (mut scope, changed) = previous.zip(changed)?;

        scope.ingresses.extend(changed.ingresses);
        scope.hosts.extend(changed.hosts);
        scope.hosts.extend(unsettled_hosts);

        // An order waits until the virtual hosts with its challenge are seen to be published.
        let ordered = self.certificate_requests.keys().filter(|subject| snapshot.acme.challenge(subject).is_some());
        let ordered = ordered.map(|subject| Host::Exact(subject.host.clone()));
        scope.hosts.extend(ordered.filter(|host| !self.base.hosts.contains(host)));
        Some(scope)
    }

    /// Adds the Ingresses that the outdated ones may affect, and returns whether there were any.
    fn widen(&self, outdated: &mut Option<Scope>) -> bool {
        let Some(scope) = outdated else { return false };
        let has_grown = scope.close(&self.dependencies);
        if scope.is_independent_of(&self.base) {
            return has_grown;
        }

        *outdated = None;
        true
    }

    /// The base keeps its earlier dependencies, because the Ingresses that were left out may have caused some.
    fn index_dependencies(&mut self, translated: Option<&Scope>, translation: &mut Translation) {
        match translated {
            None => self.dependencies = DependencyIndex::default(),
            Some(scope) => {
                for key in &scope.ingresses {
                    self.dependencies.remove(&Some(key.clone()));
                }
            }
        }
        for (dependent, dependency) in mem::take(&mut translation.dependencies) {
            self.dependencies.insert(dependent, dependency);
        }

        if translated.is_none() {
            self.base = Scope::base(translation.port_holders.clone().unwrap_or_default(), &self.dependencies);
        }
    }

    /// Adds the watches and certificates of the Ingresses that were left out.
    fn add_requests_of_others(&mut self, translated: Option<&Scope>, translation: &mut Translation) {
        if let Some(scope) = translated {
            for dependency in self.dependencies.values_from(Dependency::first_watched()) {
                translation.watch(dependency);
            }

            let is_left_out = |host: &Host| !scope.hosts.contains(host) && !self.base.hosts.contains(host);
            self.certificate_requests.retain(|subject, _| is_left_out(&Host::Exact(subject.host.clone())));
            self.local_certificate_requests.retain(is_left_out);
            translation.certificate_requests.append(&mut self.certificate_requests);
            translation.local_certificate_requests.append(&mut self.local_certificate_requests);
        }

        self.certificate_requests.clone_from(&translation.certificate_requests);
        self.local_certificate_requests.clone_from(&translation.local_certificate_requests);
    }
}
