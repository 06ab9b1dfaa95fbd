//! `coracle upgrade`: requests a rollout, which the cluster's leader carries out.

mod channel;
mod progress;

use std::{num::NonZeroUsize, path::PathBuf, time::Duration};

use bytes::Bytes;
use clap::Args;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    heading,
    output::{print_hint, print_line},
};
use client::{channel::PublishOptions, push};
use component_base::{Clock, Entropy, OsEntropy, SystemClock, errors::printable};
use fleet::{Window, WindowError};
use http::Request;
use images::package::Artifact;
use server::snapshot::ON_SITE_PATH;
use signature::PublicKeys;
use upgrade::{Hold, Host, HostState, Release, ReleaseError, Rollout, Spec, host_state};

use self::progress::Progress;
use crate::{HostError, member, snapshot};

/// The default batch is the number of agents divided by this.
const BATCHES: usize = 10;
const ARTIFACT_TYPE: &str = "application/vnd.coracle.release.v1";

/// Arguments of `coracle upgrade`.
#[derive(Debug, Args)]
pub struct Upgrade {
    /// Release tarballs, one for each architecture, with SHA256SUMS and SHA256SUMS.sig beside them
    #[arg(value_name = "PACKAGE", required_unless_present_any = ["status", "cancel"])]
    packages: Vec<PathBuf>,
    /// Print each host's version and its part in the latest upgrade
    #[arg(long, conflicts_with_all = ["packages", "cancel"])]
    status: bool,
    /// Stop the upgrade. Hosts that have begun finish theirs
    #[arg(long, conflicts_with = "packages")]
    cancel: bool,
    /// Return once the upgrade is requested, instead of showing its progress
    #[arg(short, long)]
    detach: bool,
    /// Number of agents that upgrade at once. Defaults to a tenth of them
    #[arg(long, value_name = "COUNT")]
    batch_size: Option<NonZeroUsize>,
    /// Time after which a host that has not become healthy goes back to its previous binary
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    timeout: Duration,
    /// Time for which a host must stay healthy before it keeps the new binary
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    min_ready: Duration,
    /// Starts of the maintenance window, as a cron schedule such as `CRON_TZ=Europe/Berlin 0 2 * * SUN`. Defaults to
    /// always open
    #[arg(long, value_name = "SCHEDULE")]
    window: Option<String>,
    /// Length of the maintenance window
    #[arg(long, default_value = "4h", value_name = "DURATION", value_parser = apimachinery::duration::parse, requires = "window")]
    window_duration: Duration,
    /// Also change hosts that run a newer version
    #[arg(long)]
    allow_downgrade: bool,
    /// Directory on this host for the snapshot that is saved first
    #[arg(long, default_value = ".", value_name = "DIR")]
    snapshot_dir: PathBuf,
    /// Leave that snapshot in a server's snapshot directory, instead of downloading it
    #[arg(long, conflicts_with = "snapshot_dir")]
    snapshot_on_server: bool,
    /// Publish the release to a channel for the sites of this hub, instead of upgrading the hub. Each site saves a snapshot
    #[arg(long, value_name = "NAME:TAG", conflicts_with_all = ["status", "cancel", "detach", "snapshot_dir"], help_heading = heading::FLEET)]
    channel: Option<fleet::Channel>,
    #[command(flatten)]
    publish: PublishOptions,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The reason that an upgrade was not requested, or has not completed.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error("--window: {0}")]
    Window(#[from] WindowError),
    #[error("--timeout must be at least a second longer than --min-ready")]
    Timeout,
    #[error("no host has enabled remote upgrades; set upgrade-key-file in their configuration, and reload them")]
    NotEnabled,
    #[error("{0} does not trust this release: {cause}", cause = ReleaseError::Signature)]
    Untrusted(String),
    #[error("server {name} needs a package for {architecture}")]
    NoPackage { name: String, architecture: String },
    #[error("{0} runs a newer version; pass --allow-downgrade to change it")]
    Downgrade(String),
    #[error("failed to save a snapshot on the server: {0}")]
    Snapshot(String),
    #[error("the upgrade has stopped: {0}")]
    Failed(String),
    #[error("the upgrade has been cancelled or replaced")]
    Cancelled,
}

impl Upgrade {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        if self.cancel {
            Rollout::request(&self.cluster.client()?, None).await?;
            print_line("cancelled the upgrade");
            return Ok(());
        }
        if self.status {
            self.progress().await?.print_table().await;
            return Ok(());
        }

        let (mut spec, packages) = self.read_spec()?;
        if let Some(channel) = self.channel.clone() {
            spec.batch_size = self.batch_size.unwrap_or(spec.batch_size);
            return Ok(channel::publish(&self.cluster, channel, &self.publish, &spec, packages).await?);
        }
        if self.publish.needs_channel() {
            return Err(
                CliError::Usage("--no-wait and the options of waves need --channel; use --detach".to_owned()).into()
            );
        }

        let hosts = self.progress().await?.inventory().await.hosts;
        check_hosts(&hosts, &spec)?;
        let agents = hosts.iter().filter(|host| !host.is_server() && host.report.is_some()).count();
        spec.batch_size = self.batch_size.or(NonZeroUsize::new(agents.div_ceil(BATCHES))).unwrap_or(spec.batch_size);

        // The snapshot comes first, because it would contain the packages.
        let client = self.cluster.client()?;
        let location = if self.snapshot_on_server {
            format!("{} on a server", printable(&save_on_server(&client).await?))
        } else {
            snapshot::save_into(&client, &self.snapshot_dir).await?.display().to_string()
        };
        print_line(&format!("saved the snapshot {location}"));

        // The tag keeps the packages in the registry, and moving it lets the registry collect the previous release.
        let artifact = Artifact::from_files(ARTIFACT_TYPE, "application/gzip", packages);
        push::push(&client, &push::Payload::from(&artifact), upgrade::REPOSITORY).await?;
        Rollout::request(&client, Some(&spec)).await?;

        print_hint("The upgrade continues without this command. `coracle upgrade --status` shows its progress.");
        if !self.detach {
            self.progress().await?.follow(&spec).await?;
        }
        Ok(())
    }

    async fn progress(&self) -> Result<Progress, CliError> {
        Ok(Progress::new(&self.cluster.client()?, member::list(&self.cluster).await?))
    }

    fn read_spec(&self) -> Result<(Spec, Vec<Bytes>), UpgradeError> {
        if self.timeout.as_secs() <= self.min_ready.as_secs() {
            return Err(UpgradeError::Timeout);
        }
        let window = self.window.clone().map(|schedule| Window::new(schedule, self.window_duration, SystemClock.now()));
        let window = window.transpose()?;
        let (release, packages) = Release::read(&self.packages)?;

        let spec = Spec {
            id: OsEntropy.uuid(),
            release,
            batch_size: NonZeroUsize::MIN,
            timeout_seconds: self.timeout.as_secs(),
            min_ready_seconds: self.min_ready.as_secs(),
            window,
            allow_downgrade: self.allow_downgrade,
        };
        Ok((spec, packages))
    }
}

/// Returns the snapshot's path on the server.
async fn save_on_server(client: &kube::Client) -> Result<String, HostError> {
    let request = Request::post(ON_SITE_PATH).body(Vec::new()).map_err(CliError::from)?;
    let saved = client.request::<Result<String, String>>(request).await?;
    Ok(saved.map_err(|cause| UpgradeError::Snapshot(printable(&cause)))?)
}

/// Finds what would stop the rollout halfway, or leave agents newer than their servers.
fn check_hosts(hosts: &[Host], spec: &Spec) -> Result<(), UpgradeError> {
    if hosts.iter().all(|host| host.report.is_none()) {
        return Err(UpgradeError::NotEnabled);
    }

    for host in hosts {
        let name = host.name.clone();
        let Some(report) = &host.report else {
            if host.is_server() {
                print_hint(&format!(
                    "warning: server {name} has no --upgrade-key-file; upgrade it by hand before the agents"
                ));
            }
            continue;
        };

        match host_state(host, spec) {
            HostState::NoPackage if host.is_server() => {
                return Err(UpgradeError::NoPackage { name, architecture: report.architecture.clone() });
            }
            HostState::Newer if host.is_server() => return Err(UpgradeError::Downgrade(name)),
            HostState::NoPackage | HostState::Newer | HostState::Held(Hold::Node) => {}
            _ if PublicKeys::from_pem(&report.keys).is_ok_and(|keys| spec.release.verify(&keys).is_ok()) => {}
            _ => return Err(UpgradeError::Untrusted(name)),
        }
    }
    Ok(())
}
