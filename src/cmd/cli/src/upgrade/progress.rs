//! Shows the progress of a rollout.

use std::collections::BTreeMap;

use cli_base::output::print_line;
use client::table::print_table;
use component_base::errors::printable;
use server::Members;
use upgrade::{HostState, Inventory, InventoryWatch, Outcome, Phase, Spec, host_state};

use super::UpgradeError;

/// A view of the rollout. The list of servers is that of the start.
pub struct Progress {
    watch: InventoryWatch,
    members: Members,
}

impl Progress {
    pub fn new(client: &kube::Client, members: Members) -> Self {
        Self { watch: InventoryWatch::new(client), members }
    }

    /// Returns the first inventory, or else the next one.
    pub async fn inventory(&mut self) -> Inventory {
        loop {
            self.watch.changed().await;
            if let Some(inventory) = self.watch.get(&self.members.members) {
                return inventory;
            }
        }
    }

    pub async fn print_table(&mut self) {
        let Inventory { rollout, hosts } = self.inventory().await;
        let rows = hosts.iter().map(|host| {
            let role = if host.is_server() { "server" } else { "agent" };
            let version =
                host.report.as_ref().map_or_else(|| "<unknown>".to_owned(), |report| report.version.to_string());
            let state = match (&rollout.spec, &host.report) {
                (Some(spec), _) => host_state(host, spec).to_string(),
                (None, Some(report)) => match report.progress.as_ref().map(|progress| progress.outcome.clone()) {
                    Some(failure @ Outcome::Failed(_)) => format!("enabled; {}", HostState::Started(failure)),
                    _ => "enabled".to_owned(),
                },
                (None, None) => "no --upgrade-key-file".to_owned(),
            };
            [host.name.clone(), role.to_owned(), version, state]
        });
        print_table(&["NAME", "ROLE", "VERSION", "UPGRADE"], rows);

        if let (Some(version), Some(status)) = (rollout.spec.and_then(|spec| spec.release.version()), rollout.status) {
            print_line("");
            print_line(&printable(&format!("Upgrade to {version}: {:?}: {}", status.phase, status.message)));
        }
    }

    /// Prints each change, until only hosts that are offline or held remain.
    pub async fn follow(&mut self, spec: &Spec) -> Result<(), UpgradeError> {
        let mut states = BTreeMap::new();
        let mut message = None;
        loop {
            let Inventory { rollout, hosts } = self.inventory().await;
            if rollout.spec.as_ref() != Some(spec) {
                return Err(UpgradeError::Cancelled);
            }

            for host in &hosts {
                let state = host_state(host, spec);
                if states.insert(host.id.clone(), state.clone()).unwrap_or(HostState::Queued) != state {
                    print_line(&printable(&format!("{}: {state}", host.name)));
                }
            }

            let Some(status) = rollout.status.filter(|status| status.phase != Phase::Progressing) else { continue };
            if status.phase == Phase::Failed {
                return Err(UpgradeError::Failed(printable(&status.message)));
            }
            if message.replace(status.message.clone()).as_ref() != Some(&status.message) {
                print_line(&printable(&status.message));
            }
            if status.phase != Phase::Waiting {
                return Ok(());
            }
        }
    }
}
