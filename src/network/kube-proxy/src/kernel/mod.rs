//! The nftables backend.
//!
//! Most changes touch only set elements, which the kernel applies without revalidating the table. If another program changes the
//! table, it is replaced.

mod activator;
mod demand;
mod layout;
mod ruleset;
mod slots;
mod stale_flows;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use cluster_network::{
    Problem, ProblemKind, Problems,
    exposed_ports::{ExposedPort, ExposedPorts},
};
use node_peers::Outages;
use service_traffic::Registry;
use tokio::sync::watch;

use self::{
    activator::Activator,
    demand::DroppedSyns,
    layout::Group,
    ruleset::Ruleset,
    stale_flows::{FlowCleaner, ServingEndpoints, can_have_stale_flows},
};
use crate::{
    Config,
    model::{Changes, Frontend, FrontendKey, Protocol},
    relay::Relay,
};

const COMMIT_PROBLEM: &str = "kube-proxy/nftables";
const ACTIVATOR_PROBLEM: &str = "kube-proxy/activator";
const DEMAND_PROBLEM: &str = "kube-proxy/nflog";

/// The number of connections to the TCP `frontends` since their rules were added. Blocks briefly.
pub fn count_new_connections(frontends: &[Arc<Frontend>]) -> Result<u64, nftables::Error> {
    let elements = frontends.iter().map(|one| (Group::of(one.key).connections(), layout::frontend_key(one.key)));
    nftables::count_packets(ruleset::TABLE, elements)
}

pub struct KernelBackend {
    frontends: BTreeMap<FrontendKey, Arc<Frontend>>,
    /// The frontends that have no rules, because a host process uses their port.
    blocked: BTreeSet<FrontendKey>,
    exposed_ports: watch::Sender<ExposedPorts>,
    ruleset: Ruleset,
    activator: Activator,
    dropped_syns: DroppedSyns,
    traffic: Registry,
    has_policies: watch::Receiver<bool>,
    has_input_rules: watch::Receiver<bool>,
    cleaner: FlowCleaner,
    /// The frontends whose flows must be checked after the next commit.
    unchecked: ServingEndpoints,
    outages: Outages,
    problems: Problems,
    has_commit_failed: bool,
    has_activator_failed: bool,
}

impl KernelBackend {
    /// Changes nothing in the kernel before the first [`commit`](Self::commit).
    pub fn new(config: &Config, relay: Arc<Relay>) -> Self {
        Self {
            frontends: BTreeMap::new(),
            blocked: BTreeSet::new(),
            exposed_ports: config.exposed_ports.clone(),
            ruleset: Ruleset::new(config.network),
            activator: Activator::new(relay, config.has_policies.clone()),
            dropped_syns: DroppedSyns::default(),
            traffic: config.traffic.clone(),
            has_policies: config.has_policies.clone(),
            has_input_rules: config.has_input_rules.clone(),
            cleaner: FlowCleaner::spawn(config.problems.clone()),
            unchecked: ServingEndpoints::new(),
            outages: Outages::default(),
            problems: config.problems.clone(),
            has_commit_failed: false,
            has_activator_failed: false,
        }
    }

    /// Stages `changes`. `blocked` lists all frontends whose port a host process uses.
    pub fn apply(&mut self, changes: Changes, blocked: BTreeSet<FrontendKey>) {
        let mut keys: BTreeSet<_> = self.blocked.symmetric_difference(&blocked).copied().collect();
        self.blocked = blocked;

        for (key, frontend) in changes.frontends {
            keys.insert(key);
            match frontend {
                Some(frontend) => self.frontends.insert(key, frontend),
                None => self.frontends.remove(&key),
            };
        }

        for key in keys {
            let frontend = self.frontends.get(&key).filter(|_| !self.blocked.contains(&key));
            self.activator.update(key, frontend);
            self.publish_exposure(key, frontend);
            let previous = self.ruleset.set_frontend(key, frontend.cloned());

            let serving = frontend.map(|frontend| &frontend.serving);
            if can_have_stale_flows(key, &self.outages)
                && serving != previous.as_ref().map(|previous| &previous.serving)
            {
                self.unchecked.insert(key, serving.cloned().unwrap_or_default());
            }
        }
        changes.cluster_ips.into_iter().for_each(|(ip, owner)| self.ruleset.set_cluster_ip(ip, owner));
    }

    fn publish_exposure(&self, key: FrontendKey, frontend: Option<&Arc<Frontend>>) {
        let port = ExposedPort { protocol: key.protocol.as_str(), address: key.address };
        let service = frontend.filter(|frontend| frontend.is_exposed()).map(|frontend| frontend.service_reference());
        self.exposed_ports.send_if_modified(|ports| match service {
            Some(service) => ports.insert(port, service.clone()) != Some(service),
            None => ports.remove(&port).is_some(),
        });
    }

    /// Must precede the changes that `outages` cause.
    pub fn set_outages(&mut self, outages: Outages) {
        self.outages = outages;
        self.check_all_flows();
    }

    /// Sends the staged changes to the kernel. After a failure they stay staged. `detects_demand` is whether any Service can be
    /// woken.
    pub async fn commit(&mut self, detects_demand: bool) {
        let activator = self.activator.listen().map_err(|error| format!("failed to start the activator: {error}"));
        self.ruleset.set_activator(activator.as_ref().ok().copied(), *self.has_policies.borrow_and_update());
        self.has_activator_failed = activator.is_err();
        self.report(ACTIVATOR_PROBLEM, "ActivatorFailed", activator.err());

        self.ruleset.set_host_firewall(*self.has_input_rules.borrow_and_update());

        let result = self.commit_table(detects_demand).await;
        self.has_commit_failed = result.is_err();
        match &result {
            Ok(()) => self.cleaner.check(mem::take(&mut self.unchecked), self.outages.clone()),
            Err(_) => self.check_all_flows(),
        }
        let failure = result.err().map(|error| format!("failed to update the rules for Services: {error}"));
        self.report(COMMIT_PROBLEM, "ServiceSyncFailed", failure);
    }

    /// A kernel without NFLOG must not prevent the other rules from being committed.
    async fn commit_table(&mut self, detects_demand: bool) -> Result<(), nftables::Error> {
        let group = self.dropped_syns.set_enabled(detects_demand);
        self.ruleset.set_demand_log(*group.as_ref().unwrap_or(&None));
        let mut result = self.ruleset.table.commit().await;

        let log_error = match group {
            Ok(Some(_)) if result.is_err() => {
                self.ruleset.set_demand_log(None);
                mem::replace(&mut result, self.ruleset.table.commit().await).err().filter(|_| result.is_ok())
            }
            group => group.err(),
        };
        let failure = log_error.map(|error| format!("connections that are not held cannot wake a workload: {error}"));
        self.has_activator_failed |= failure.is_some();
        self.report(DEMAND_PROBLEM, "ActivatorFailed", failure);
        result
    }

    pub fn is_committed(&self) -> bool {
        !self.has_commit_failed
    }

    pub fn needs_retry(&self) -> bool {
        self.has_commit_failed || self.has_activator_failed
    }

    /// Resolves when a commit is needed although no Service has changed. Meanwhile, it signals demand for dropped SYNs. Cancel safe.
    pub async fn outdated(&mut self) {
        loop {
            let destinations = tokio::select! {
                () = self.ruleset.table.drifted() => return self.check_all_flows(),
                Ok(()) = self.has_policies.changed() => return,
                Ok(()) = self.has_input_rules.changed() => return,
                destinations = self.dropped_syns.next() => destinations,
            };

            for address in destinations {
                let key = FrontendKey { protocol: Protocol::Tcp, address };
                if let Some(frontend) = self.frontends.get(&key).or_else(|| self.frontends.get(&key.to_wildcard())) {
                    self.traffic.service(&frontend.service).signal_demand();
                }
            }
        }
    }

    /// Flows that began while the rules were missing have no NAT mapping, and would never get one.
    fn check_all_flows(&mut self) {
        let frontends = self.frontends.iter().filter(|(key, _)| can_have_stale_flows(**key, &self.outages));
        let frontends = frontends.filter(|(key, _)| !self.blocked.contains(key));
        self.unchecked.extend(frontends.map(|(key, frontend)| (*key, frontend.serving.clone())));
    }

    fn report(&self, key: &str, reason: &'static str, failure: Option<String>) {
        let Some(message) = failure else { return self.problems.clear(key) };
        tracing::error!("{message}; retrying");
        self.problems.set(key, Problem { kind: ProblemKind::NetworkDegraded, reason, message, object: None });
    }
}
