//! The life cycle of `coracle server`, `agent` and `up`.
//!
//! A [`Role`] starts, runs, and ends with an [`Exit`]. [`Lifecycle::supervise`] stops it accordingly, and [`run`] then
//! ends or replaces the process.
//!
//! ```text
//!   launcher ─► starting ─► running
//!      ▲           │           │
//!      │           └─────┬─────┘                          role              process
//!      │                 ├─ SIGTERM, SIGINT ─► Shutdown ───► drain, stop ─────► exit 0
//!      │                 ├─ error ───────────► Failed ─────► stop ────────────► exit 1
//!      │                 ├─ healthy trial ───► TrialPassed ► resign, detach ──► exit 115
//!      │                 ├─ SIGHUP, upgrade ─► Reload ─────► resign, detach ──► exec, with the listeners ─┐
//!      │                 ├─ new IP, full disk► Restart ────► detach ──────────► exec ─────────────────────┤
//!      │                 └─ a task's panic ──► Panicked ───► detach ──────────► exec, or exit 1 ──────────┤
//!      └──────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Only a running role reloads. A signal that arrives while a role detaches turns any exit into `Shutdown`. An `exec`
//! keeps the PID, so it needs no service manager, and the next agent adopts the runtime, so Pods keep running.
//!
//! The next binary may be of another release, so these must not change: the environment variables in [`exec`],
//! [`launcher`](crate::upgrade::launcher), [`fallback`](crate::upgrade::fallback) and [`trial`], and the exit code
//! [`trial::PASSED`].

mod crashes;
pub mod exec;
pub mod reload;
pub mod systemd;

use std::{
    path::Path,
    time::{Duration, Instant},
};

use ::{agent::AgentError, server::ServerError};
use cli_base::shutdown::{self, Shutdown};
use component_base::Panic;
use fs_utils::disk_budget::DiskBudget;
use futures::FutureExt;
use tokio::time::timeout;

use self::{crashes::UnfinishedStart, exec::Handover};
use crate::{
    DaemonError,
    executor::block_on,
    network::address_tracker::AddressTracker,
    upgrade::{UpgradeOptions, Upgrades, report_exit, trial},
};

/// Connections from an address that no longer exists never finish draining.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(3);
/// New connections wait meanwhile. The ingress proxy takes up to 5 s to drain.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum number of consecutive restarts after a panic.
const PANIC_RESTARTS_MAX: u32 = 5;
/// A panic after this uptime starts a new count.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// The reason that a role has ended.
#[derive(Debug)]
pub enum Exit {
    /// SIGTERM or SIGINT.
    Shutdown,
    /// An error that a restart would not fix.
    Failed(DaemonError),
    /// This process is the trial of an upgrade, and is healthy. Its launcher passes on the listeners.
    TrialPassed,
    /// A SIGHUP, or the start of an upgrade.
    Reload,
    /// The host's address has changed, or the server must start again after a failure of its store.
    Restart,
    /// A long-lived task has panicked.
    Panicked(Panic),
}

impl<E: Into<DaemonError>> From<E> for Exit {
    fn from(error: E) -> Self {
        match error.into() {
            DaemonError::Server(ServerError::Cancelled) | DaemonError::Agent(AgentError::Cancelled) => Self::Shutdown,
            DaemonError::Server(ServerError::Panic(panic)) | DaemonError::Agent(AgentError::Panic(panic)) => {
                Self::Panicked(panic)
            }
            // The space may be back already, and otherwise the next start waits for it.
            DaemonError::Server(error) if error.is_disk_full() => Self::Restart,
            DaemonError::Server(error @ ServerError::Rebuilding(_)) => {
                tracing::warn!("{error}");
                Self::Restart
            }
            error => Self::Failed(error),
        }
    }
}

/// A server, an agent or both, after their start.
pub trait Role: Sized {
    /// Reports that start-up is complete. Returns this host's identity for upgrades, and the budget for their
    /// downloads.
    async fn announce(&self) -> (upgrade::Identity, DiskBudget);

    /// Resolves if the role ends by itself.
    async fn ended(&self) -> Exit;

    /// Moves the leadership and the virtual IP to another server.
    async fn resign(&self) {}

    /// Moves the traffic to other nodes and stops the Pods, unless they outlive this role.
    async fn drain(&self) {}

    /// Stops all components.
    async fn stop(self);

    /// Like [`Self::stop`], but leaves the runtime, the Pods and the network to the next process.
    async fn detach(self) {
        self.stop().await;
    }
}

/// The sources of the events that end a role.
pub struct Lifecycle {
    /// Cancels start-up, which can wait for other hosts indefinitely.
    pub shutdown: Shutdown,
    /// The role must select its IPs through this.
    pub addresses: AddressTracker,
    reloads: reload::Requests,
    upgrades: Upgrades,
}

/// Runs `role`, and then replaces the process or returns its exit code.
///
/// # Errors
/// Fails if the role does, or if the next binary cannot be executed.
pub fn run(
    data_dir: &Path,
    upgrades: &UpgradeOptions,
    hub: Option<upgrade::HubCheck>,
    role: impl AsyncFnOnce(Lifecycle) -> Exit,
) -> Result<u8, DaemonError> {
    let started = Instant::now();
    let is_trial = trial::is_running();
    fs_utils::repairs::store_in(data_dir);

    block_on(systemd::with_watchdog(Box::pin(async {
        let shutdown = shutdown::listen()?;
        let reloads = reload::Requests::listen(is_trial)?;
        let exit = match upgrades.open(data_dir, hub, is_trial) {
            Ok(upgrades) => {
                let start = UnfinishedStart::record(data_dir);
                let lifecycle = Lifecycle { shutdown, addresses: AddressTracker::open(data_dir), reloads, upgrades };
                let exit = start.finish_when_stable(Box::pin(role(lifecycle))).await;
                if !matches!(exit, Exit::Panicked(_)) {
                    start.finish();
                }
                exit
            }
            Err(error) => Exit::Failed(error),
        };
        report_exit(data_dir, &exit);

        let handover = match exit {
            Exit::Shutdown => return Ok(0),
            Exit::TrialPassed => return Ok(trial::PASSED),
            Exit::Failed(error) => return Err(error),
            Exit::Reload => Handover::Listeners,
            Exit::Restart => Handover::Nothing,
            // The failure makes the launcher go back to the previous release.
            Exit::Panicked(panic) if is_trial => return Err(DaemonError::Panic(panic)),
            Exit::Panicked(panic) => {
                let Some(restarts) = count_restart(exec::panic_restarts(), started.elapsed()) else {
                    tracing::error!("giving up after {PANIC_RESTARTS_MAX} restarts; any Pods keep running");
                    return Err(DaemonError::Panic(panic));
                };
                tracing::error!("{panic}; restarting");
                Handover::PanicRestarts(restarts)
            }
        };
        Err(exec::replace_process(handover).into())
    })))
}

/// Returns the number of consecutive restarts including the next one, or `None` if that is too many.
fn count_restart(previous: u32, uptime: Duration) -> Option<u32> {
    let previous = if uptime < STABLE_UPTIME { previous } else { 0 };
    (previous < PANIC_RESTARTS_MAX).then(|| previous + 1)
}

impl Lifecycle {
    /// Starts a role, runs it and stops it.
    pub async fn supervise(mut self, start: impl Future<Output = Result<impl Role, DaemonError>>) -> Exit {
        let shutdown = self.shutdown.clone();
        let started = tokio::select! {
            started = start => started.map_err(Exit::from),
            () = self.addresses.changed() => Err(Exit::Restart),
        };
        let role = match started {
            Ok(role) => role,
            Err(exit) => return exit.unless_shut_down(&shutdown),
        };
        self.addresses.save();

        let mut upgrades = self.upgrades;
        upgrades.report_start();
        let upgrade = async {
            let (identity, disk_budget) = role.announce().await;
            upgrades.run(identity, disk_budget).await
        };
        let exit = tokio::select! {
            biased;
            () = self.shutdown => Exit::Shutdown,
            exit = role.ended() => exit,
            () = self.addresses.changed() => Exit::Restart,
            exit = upgrade => exit,
            () = self.reloads.next() => Exit::Reload,
        };

        stop(role, &exit).await;
        exit.unless_shut_down(&shutdown)
    }
}

impl Exit {
    /// Whether the process ends for good. Otherwise another one takes over its Pods.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Shutdown | Self::Failed(_))
    }

    /// The next process would not see a signal that has already arrived.
    pub fn unless_shut_down(self, shutdown: &Shutdown) -> Self {
        if self.is_final() || shutdown.clone().now_or_never().is_none() { self } else { Self::Shutdown }
    }
}

async fn stop(role: impl Role, exit: &Exit) {
    match exit {
        Exit::Shutdown => {
            systemd::stopping();
            role.drain().await;
            role.stop().await;
        }
        // The Node may be another host's by now, so its Pods are not drained.
        Exit::Failed(_) => {
            systemd::stopping();
            role.stop().await;
        }
        Exit::Reload | Exit::TrialPassed => {
            // Clients must reach the next leader before this server stops accepting connections.
            role.resign().await;
            reload::stop_accepting().await;
            if timeout(RELOAD_TIMEOUT, role.detach()).await.is_err() {
                tracing::info!("reloading before all connections have closed");
            }
        }
        Exit::Restart | Exit::Panicked(_) => {
            if timeout(RESTART_TIMEOUT, role.detach()).await.is_err() {
                tracing::info!("restarting before all connections have closed");
            }
        }
    }
}

/// Awaits a step of the shutdown, unless a further signal arrives first. systemd waits for it, so it must be bounded.
pub async fn unless_repeated(step: impl Future<Output = ()>) {
    let step = systemd::with_extended_timeout(step);
    let Ok(repeated) = shutdown::listen() else { return step.await };
    tokio::select! {
        () = step => {}
        () = repeated => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_at_every_start_stop_the_restarts() {
        let counts = std::iter::successors(Some(0), |previous| count_restart(*previous, Duration::ZERO));
        assert_eq!(counts.collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn stable_uptime_resets_the_count() {
        assert_eq!(count_restart(PANIC_RESTARTS_MAX, STABLE_UPTIME), Some(1));
    }
}
