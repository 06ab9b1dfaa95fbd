//! The option that enables remote upgrades of a host, and the task that a role runs for them.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use ::server::LocalApi;
use clap::Args;
use cli_base::{cluster::KubeContext, heading};
use fs_utils::disk_budget::DiskBudget;
use futures::{FutureExt, future::BoxFuture};
use signature::PublicKeys;
use upgrade::{BoxError, HostId, HubCheck, Identity, Slots, Updater};

use super::{fallback, launcher};
use crate::{
    DaemonError,
    lifecycle::{Exit, reload},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A role that dies sooner counts as a failed start.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// Options of every role.
#[derive(Debug, Args)]
pub struct UpgradeOptions {
    /// Public keys (PEM) that sign releases. Setting this lets the cluster's administrator replace this host's binary
    /// with any release that one of them has signed, through `coracle upgrade`
    #[arg(long, env = "CORACLE_UPGRADE_KEY_FILE", value_name = "FILE", value_delimiter = ',', help_heading = heading::UPGRADES)]
    upgrade_key_file: Vec<PathBuf>,
}

/// A role's part in remote upgrades.
pub struct Upgrades {
    keys: Option<PublicKeys>,
    slots: Slots,
    hub: Option<HubCheck>,
    is_trial: bool,
    opened_at: Instant,
    start_time: Duration,
}

impl UpgradeOptions {
    /// Cancels the launcher's timeout, and reads the keys.
    ///
    /// # Errors
    /// Fails if a file is unreadable or has no key.
    pub fn open(&self, data_dir: &Path, hub: Option<HubCheck>, is_trial: bool) -> Result<Upgrades, DaemonError> {
        fallback::cancel_timeout();

        let keys = (!self.upgrade_key_file.is_empty()).then(|| PublicKeys::read(&self.upgrade_key_file));
        Ok(Upgrades {
            keys: keys.transpose().map_err(DaemonError::UpgradeKey)?,
            slots: Slots::new(data_dir),
            hub,
            is_trial,
            opened_at: Instant::now(),
            start_time: Duration::ZERO,
        })
    }
}

/// Keeps the launcher from counting this start as a failure, unless `exit` may be the fault of the release.
pub fn report_exit(data_dir: &Path, exit: &Exit) {
    let is_blameless = match exit {
        Exit::Failed(error) => fallback::is_fault_of_host(error),
        Exit::Panicked(_) => false,
        Exit::Shutdown | Exit::TrialPassed | Exit::Reload | Exit::Restart => true,
    };
    if is_blameless && launcher::path().is_some() {
        Slots::new(data_dir).reset_starts();
    }
}

impl Upgrades {
    /// Reports to the launcher that the role has started. It may not reach the API yet.
    pub fn report_start(&mut self) {
        self.start_time = self.opened_at.elapsed();
        if self.is_trial {
            self.slots.set_problem("it does not reach the API");
        } else if launcher::path().is_some() {
            let slots = self.slots.clone();
            tokio::spawn(async move {
                tokio::time::sleep(CONFIRMATION_DELAY).await;
                slots.reset_starts();
            });
        }
    }

    /// Resolves when the process has to restart for an upgrade. Poll this only once the role has started.
    pub fn run(self, identity: Identity, disk_budget: DiskBudget) -> BoxFuture<'static, Exit> {
        let Self { keys, slots, hub, is_trial, start_time, .. } = self;
        async move {
            if is_trial {
                if let Some(trial) = slots.load().ok().and_then(|state| state.trial) {
                    if let Err(error) = slots.set_reports_starts(&trial.binary) {
                        tracing::warn!(%error, "failed to enable the count of failed starts");
                    }
                    let on_problem = |problem: &str| slots.set_problem(problem);
                    let hub = hub.as_ref().filter(|_| slots.needs_hub(&trial));
                    upgrade::wait_until_healthy(&identity.client, identity.node.as_deref(), hub, &trial, on_problem)
                        .await;
                    return Exit::TrialPassed;
                }
            } else if let Some(keys) = keys {
                let state = slots.open(fallback::running().as_ref());
                Updater { identity, keys, slots, disk_budget, start_time, hub, preflight }.run(state).await;
                return Exit::Reload;
            } else if slots.has_state() {
                slots.open(fallback::running().as_ref());
                upgrade::withdraw(&identity).await;
            }
            std::future::pending().await
        }
        .boxed()
    }
}

fn preflight(binary: PathBuf) -> BoxFuture<'static, Result<(), BoxError>> {
    async move {
        let new = reload::check(std::process::Command::new(binary)).await;
        new.map_err(|error| format!("the new binary is unusable: {error}"))?;
        // Going back would fail otherwise.
        reload::check_successor()
            .await
            .map_err(|error| format!("the current binary could not start again: {error}").into())
    }
    .boxed()
}

/// Describes an agent. A download gets a connection of its own, so that it cannot starve heartbeats.
pub fn agent_identity(node: Arc<::agent::Identity>) -> Identity {
    Identity {
        id: HostId::Agent(node.node_name().to_owned()),
        node: Some(node.node_name().to_owned()),
        client: node.client(),
        connect: Box::new(move || Ok(node.new_pool(CONNECT_TIMEOUT).client())),
    }
}

/// Describes a server, with the Node of `coracle up` if there is one.
pub fn server_identity(api: &LocalApi, admin_kubeconfig: &Path, node: Option<&str>) -> Identity {
    // The in-process client does not reach the registry.
    let cluster = KubeContext::current(admin_kubeconfig.to_owned());
    Identity {
        id: HostId::Server(api.member_id()),
        node: node.map(str::to_owned),
        client: api.admin_client(),
        connect: Box::new(move || Ok(cluster.client()?)),
    }
}
