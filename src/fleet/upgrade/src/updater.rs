//! A host's side of a rollout: it keeps its report published, and prepares a trial when it has its turn.

use std::{io, path::PathBuf, time::Duration};

use api_client::Reflector;
use component_base::{Backoff, errors::error_chain};
use fs_utils::disk_budget::DiskBudget;
use futures::future::{BoxFuture, OptionFuture};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use signature::PublicKeys;

use crate::{
    HostId, Installed, Outcome, Progress, ReleaseError, Report, Rollout, Slots, Spec, State, Trial,
    download::{self, DownloadError},
    health,
    rollout::named,
    running_version,
    watched::Watched,
};

const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The error of a callback.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the reason that a server of a site does not reach the hub. It gets a client of the site's API.
pub type HubCheck = Box<dyn Fn(Client) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// A host as the cluster sees it.
pub struct Identity {
    /// Identifies it in the rollout.
    pub id: HostId,
    /// The Node that runs in this process.
    pub node: Option<String>,
    /// A server's own API, or an agent's connection to the servers.
    pub client: Client,
    /// Opens a further connection that reaches the cluster's registry.
    pub connect: Box<dyn Fn() -> Result<Client, BoxError> + Send + Sync>,
}

/// Upgrades this host when it has its turn.
pub struct Updater {
    /// This host.
    pub identity: Identity,
    /// The keys of which one must have signed a release.
    pub keys: PublicKeys,
    /// The installed binaries.
    pub slots: Slots,
    /// The free space that a download must leave.
    pub disk_budget: DiskBudget,
    /// The time that this process took to start its role.
    pub start_time: Duration,
    /// `None` unless this host is a server of a site.
    pub hub: Option<HubCheck>,
    /// Checks that a new binary runs and accepts this process's options, and that the current one still does.
    pub preflight: fn(PathBuf) -> BoxFuture<'static, Result<(), BoxError>>,
}

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error("the release has no package for {ARCHITECTURE}")]
    NoPackage,
    #[error("failed to connect to the cluster's registry: {0}")]
    Connect(BoxError),
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error(transparent)]
    Preflight(BoxError),
    #[error("failed to record the upgrade: {0}")]
    Save(io::Error),
}

impl Updater {
    /// Returns once a trial is recorded. The process must then reload, which lets the launcher run it.
    pub async fn run(&self, mut state: State) {
        let mut view = View::new(&self.identity);
        loop {
            let spec = self.wait_for_turn(&mut view, &state).await;
            let outcome = match self.upgrade(&mut view, &mut state, &spec).await {
                Ok(Attempt::Staged) => return,
                Ok(Attempt::TurnLost) => continue,
                Ok(Attempt::Unchanged) => Outcome::Upgraded,
                Err(error) => {
                    let reason = error_chain(&error);
                    tracing::error!(reason, "failed to upgrade");
                    Outcome::Failed(reason)
                }
            };

            state.last = Some(Progress { id: spec.id, outcome });
            self.slots.settle(&state);
        }
    }

    async fn wait_for_turn(&self, view: &mut View, state: &State) -> Spec {
        let report = self.report(state.last.clone());
        loop {
            if view.report(&self.identity.id) != Some(&report) {
                publish(&self.identity, Some(&report)).await;
            }

            let is_new = |spec: &&Spec| state.last.as_ref().is_none_or(|last| last.id != spec.id);
            if let Some(spec) = view.turn_of(&self.identity.id).filter(is_new) {
                return spec.clone();
            }
            view.changed().await;
        }
    }

    async fn upgrade(&self, view: &mut View, state: &mut State, spec: &Spec) -> Result<Attempt, UpdateError> {
        let Identity { id, node, client, .. } = &self.identity;
        spec.release.verify(&self.keys)?;
        let package = spec.release.package_for(ARCHITECTURE).ok_or(UpdateError::NoPackage)?;
        let binary = Installed { sha256: package.sha256, version: package.version };
        if state.current.as_ref() == Some(&binary) {
            return Ok(Attempt::Unchanged);
        }

        // The disk needs space for only two binaries.
        state.previous = None;
        self.slots.prune(&[state.current.as_ref(), Some(&binary)]);
        let turn_lost = async {
            while view.turn_of(id) == Some(spec) {
                view.changed().await;
            }
        };
        tokio::select! {
            prepared = self.prepare(&binary) => prepared?,
            () = turn_lost => return Ok(Attempt::TurnLost),
        }

        let ready_pods = match node {
            Some(node) => retry(|| health::ready_pods(client, node)).await,
            None => Default::default(),
        };
        if let Some(check) = &self.hub
            && check(client.clone()).await.is_ok()
        {
            self.slots.set_needs_hub(&spec.id).map_err(UpdateError::Save)?;
        }

        // The controller does not end the turn of a host that has reported this, so it has to be checked only once more.
        let upgrading = Progress { id: spec.id.clone(), outcome: Outcome::Upgrading };
        publish(&self.identity, Some(&self.report(Some(upgrading)))).await;
        if retry(|| Rollout::get(client)).await.turn_of(id) != Some(spec) {
            *view = View::new(&self.identity);
            return Ok(Attempt::TurnLost);
        }

        tracing::warn!(version = %binary.version, "upgrading");
        let mut state = state.clone();
        state.trial = Some(Trial {
            id: spec.id.clone(),
            binary,
            starts: 0,
            timeout_seconds: spec.timeout_seconds,
            start_timeout_seconds: Some(start_timeout_seconds(self.start_time, spec.timeout_seconds)),
            min_ready_seconds: spec.min_ready_seconds,
            feature_level: raft::LEVEL,
            ready_pods,
        });
        self.slots.save(&state).map_err(UpdateError::Save)?;
        Ok(Attempt::Staged)
    }

    async fn prepare(&self, binary: &Installed) -> Result<(), UpdateError> {
        let path = self.slots.binary(binary);
        let client = (self.identity.connect)().map_err(UpdateError::Connect)?;
        download::install(&client, &binary.sha256, &path, self.disk_budget).await?;
        (self.preflight)(path).await.map_err(UpdateError::Preflight)
    }

    fn report(&self, progress: Option<Progress>) -> Report {
        Report {
            version: running_version(),
            architecture: ARCHITECTURE.to_owned(),
            keys: self.keys.to_pem(),
            node: self.identity.node.clone(),
            progress,
        }
    }
}

/// Returns the time in which a new binary must start: several times that of the running one on this device, and at
/// least a part of the trial's timeout, so that the administrator can raise it.
fn start_timeout_seconds(start_time: Duration, timeout_seconds: u64) -> u64 {
    const SECONDS_MIN: u64 = 30;
    const SLOWDOWN_MAX: u32 = 4;
    const TIMEOUT_DIVISOR: u64 = 10;

    start_time.saturating_mul(SLOWDOWN_MAX).as_secs().max(timeout_seconds / TIMEOUT_DIVISOR).max(SECONDS_MIN)
}

enum Attempt {
    Staged,
    /// The host runs the binary already.
    Unchanged,
    TurnLost,
}

/// Removes the report of a host that has disabled remote upgrades, so that no rollout waits for it.
pub async fn withdraw(identity: &Identity) {
    publish(identity, None).await;
}

async fn publish(identity: &Identity, report: Option<&Report>) {
    retry(|| Report::write(&identity.client, &identity.id, report)).await;
}

async fn retry<T, F: Future<Output = kube::Result<T>>>(request: impl Fn() -> F) -> T {
    RETRY_BACKOFF.retry(request, |error| tracing::debug!(%error, "a request for the upgrade failed; retrying")).await
}

/// The objects that a host watches.
struct View {
    rollout: Watched<Rollout>,
    /// For an agent, whose report is on its Node.
    report: Option<Watched<Report>>,
}

impl View {
    fn new(Identity { id, client, .. }: &Identity) -> Self {
        let reports = match id {
            HostId::Server(_) => None,
            HostId::Agent(name) => {
                Some(Reflector::new(Api::<Node>::all(client.clone()), named(name), |node| Report::of(&node)))
            }
        };
        Self { rollout: Watched::new(Rollout::watch(client)), report: reports.map(Watched::new) }
    }

    async fn changed(&mut self) {
        tokio::select! {
            () = self.rollout.changed() => {}
            Some(()) = OptionFuture::from(self.report.as_mut().map(Watched::changed)) => {}
        }
    }

    fn turn_of(&self, host: &HostId) -> Option<&Spec> {
        self.rollout.single()?.turn_of(host)
    }

    fn report(&self, host: &HostId) -> Option<&Report> {
        match host {
            HostId::Server(id) => self.rollout.single()?.servers.get(id),
            HostId::Agent(_) => self.report.as_ref()?.single(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_timeout_grows_with_a_slow_device_and_a_long_trial() {
        let timeout = |start, trial| start_timeout_seconds(Duration::from_secs(start), trial);
        assert_eq!([timeout(1, 60), timeout(1, 300), timeout(20, 300), timeout(1, 1200)], [30, 30, 80, 120]);
    }
}
