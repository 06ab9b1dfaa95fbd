//! Coexistence with the host's firewall.
//!
//! A packet must be accepted by every base chain, so Coracle's own tables cannot override a drop policy of Docker, ufw
//! or firewalld. In [`iptables`], where programs customarily add their own chains, Coracle adds one too. A [`native`]
//! nftables ruleset is loaded as a whole from its owner's configuration, so Coracle reports it with the fix instead.
//!
//! Conversely, most Services bypass the firewall's [`input`] rules, which is reported too.

mod input;
mod iptables;
mod native;

use std::{pin::pin, time::Duration};

use cluster_network::{ClusterNetwork, Problem, Problems};
use component_base::blocking;
use tokio::time::sleep;

use self::{
    iptables::{Iptables, Mode},
    native::{ForeignChain, RulesetEvents},
};
use crate::{
    Config, Error,
    report::{Reporter, degraded},
};

/// iptables-legacy sends no notifications.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Firewalls load their rules with many commands in a row.
const SETTLE_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub struct Firewall {
    config: Config,
    events: RulesetEvents,
    reporter: Reporter,
    bypass_reporter: Reporter,
    needs_retry: bool,
}

impl Firewall {
    pub fn new(config: Config, problems: Problems) -> Result<Self, Error> {
        let events = RulesetEvents::open().map_err(Error::host("monitor nftables"))?;
        Ok(Self {
            config,
            events,
            reporter: Reporter::new(problems.clone()),
            bypass_reporter: Reporter::new(problems),
            needs_retry: false,
        })
    }

    /// Reconciles after every change of the host's firewall or the exposed ports, until `stop` completes.
    pub async fn run(mut self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        loop {
            tokio::select! {
                () = &mut stop => return,
                () = self.events.changed() => sleep(SETTLE_DELAY).await,
                Ok(()) = self.config.exposed_ports.changed() => {
                    self.check_exposed_ports().await;
                    continue;
                }
                () = sleep(LEGACY_POLL_INTERVAL) => {
                    if !self.needs_retry && Iptables::legacy_in_use().next().is_none() {
                        continue;
                    }
                }
            }
            self.reconcile().await;
        }
    }

    pub async fn reconcile(&mut self) {
        self.events.discard();
        let config = self.config.clone();
        let (problems, errors) = blocking::run(move || open_firewalls(&config)).await;

        self.needs_retry = !errors.is_empty();
        let failures = errors.iter().map(|error| {
            degraded("FirewallUpdateFailed", format!("the host's firewall may drop Pod traffic: {error}"))
        });
        self.reporter.replace(problems.into_iter().chain(failures));
        self.check_exposed_ports().await;
    }

    /// Reports the Services whose ports the firewall denies. If it cannot be read, the previous reports stay.
    pub async fn check_exposed_ports(&mut self) {
        let ports = self.config.exposed_ports.borrow_and_update().clone();
        if ports.is_empty() {
            return self.bypass_reporter.replace([]);
        }

        let config = self.config.clone();
        match blocking::run(move || input::bypassed_ports(&config, &ports)).await {
            Ok(problems) => self.bypass_reporter.replace(problems),
            Err(error) => tracing::warn!(%error, "failed to compare the ports of Services with the host's firewall"),
        }
    }
}

/// Returns the problems that a node of `network` would report about the host's firewall. Nothing is changed.
///
/// # Errors
/// Fails without root or nftables.
pub fn firewall_problems(network: ClusterNetwork) -> Result<Vec<Problem>, Error> {
    // A node adds its own rules to these.
    let is_amendable = |family| Iptables { mode: Mode::Nft, family }.program().is_some();
    let mut chains = native::foreign_chains()?;
    chains.retain(|chain| chain.filters(network.pods) && !chain.iptables_family().is_some_and(is_amendable));
    Ok(chains.iter().filter_map(|chain| chain.problem(network.pods)).collect())
}

/// Removes Coracle's chains from iptables.
pub fn remove_rules() -> Result<(), Error> {
    // Without nftables there is only iptables-legacy.
    let chains = native::foreign_chains().unwrap_or_default();
    iptables_in_use(&chains).iter().try_for_each(|iptables| iptables.remove_chains().map(drop))
}

fn open_firewalls(config: &Config) -> (Vec<Problem>, Vec<Error>) {
    let mut errors = Vec::new();
    let mut chains = native::foreign_chains().map_err(|error| errors.push(error)).unwrap_or_default();
    chains.retain(|chain| chain.filters(config.network.pods));

    let has_input_chain = chains.iter().any(|chain| !chain.is_forward) || Iptables::legacy_in_use().next().is_some();
    let has_input_rules = has_input_chain || !errors.is_empty();
    config.has_input_rules.send_if_modified(|known| std::mem::replace(known, has_input_rules) != has_input_rules);

    for iptables in iptables_in_use(&chains) {
        match iptables.allow_pod_traffic(config) {
            Ok(true) if iptables.mode == Mode::Nft => {
                chains.retain(|chain| chain.iptables_family() != Some(iptables.family))
            }
            Ok(_) => {}
            Err(error) => errors.push(error),
        }
    }

    (chains.iter().filter_map(|chain| chain.problem(config.network.pods)).collect(), errors)
}

fn iptables_in_use(chains: &[ForeignChain]) -> Vec<Iptables> {
    let families = chains.iter().filter_map(ForeignChain::iptables_family);
    let mut in_use: Vec<_> =
        families.map(|family| Iptables { mode: Mode::Nft, family }).chain(Iptables::legacy_in_use()).collect();
    in_use.sort();
    in_use.dedup();
    in_use
}
