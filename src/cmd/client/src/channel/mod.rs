//! `coracle channel`: publishes versions for the sites of a hub, moves their tags, and shows how far they have spread.

mod canary;
mod directory;
mod history;
mod pace;
mod publish;
mod spread;
mod wait;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use cli_base::{CliError, cluster::ClusterOptions, heading, output::Format};
use fleet::{Channel, artifact::ArtifactError};
use signature::{PrivateKey, SigningError};

use self::pace::{Pace, WindowOptions};
pub use self::publish::Publisher;
pub(crate) use self::spread::{architectures, read_version, summary};
use crate::ClientError;

/// Subcommands of `coracle channel`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub enum Command {
    /// Publish a directory of manifests, with their images, as the version of a channel
    Publish {
        /// Directory with .yaml, .yml and .json files, or one such file
        path: PathBuf,
        /// Channel, as NAME:TAG
        channel: Channel,
        /// Architecture for which to copy the images of other registries. May be repeated. Defaults to those of the sites
        #[arg(long, value_name = "ARCH")]
        architecture: Vec<String>,
        /// How long a workload may take to become ready at a site
        #[arg(long, default_value_t = 300, value_name = "SECONDS")]
        timeout: u32,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        window: WindowOptions,
        #[command(flatten)]
        options: PublishOptions,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Give another tag the version of a channel
    Promote {
        /// Version, as NAME:TAG or NAME@DIGEST
        version: String,
        /// Tag to move, such as stable
        tag: String,
        /// Promote the version even if it has failed at a site, or works at none of the sites that follow its tag
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        window: WindowOptions,
        #[command(flatten)]
        options: PublishOptions,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Return a channel to its previous version
    Rollback {
        /// Channel, as NAME:TAG
        channel: Channel,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        options: PublishOptions,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Continue a rollout despite the sites that have halted it, or that it waits for
    Resume {
        /// Channel, as NAME:TAG
        channel: Channel,
        /// Exit at once, instead of waiting for the rollout
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        pace: Pace,
        #[command(flatten)]
        window: WindowOptions,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// List the latest versions of a channel, with their publishers and outcomes
    History {
        /// Channel, as NAME:TAG
        channel: Channel,
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Show a channel's rollout, and the state of each site with its reason. Fails if a site has failed or is degraded
    Status {
        /// Channel, as NAME:TAG
        channel: Channel,
        /// First wait until the rollout has halted, or every connected site has applied the version, has failed or is held
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// Options of every command that changes a channel.
#[derive(Debug, Args, Clone, Default)]
pub struct PublishOptions {
    /// Private key (PEM) with which to sign the version, for sites that have --channel-key-file
    #[arg(long, env = "CORACLE_SIGNING_KEY_FILE", value_name = "FILE", help_heading = heading::FLEET)]
    signing_key_file: Option<PathBuf>,
    /// Exit once the channel has the version, instead of waiting for the connected sites
    #[arg(long, help_heading = heading::FLEET)]
    no_wait: bool,
    /// Publish Secrets too. They are not encrypted in the registries, so prefer `coracle secret set --sites`
    #[arg(long, help_heading = heading::FLEET)]
    allow_secrets: bool,
    #[command(flatten)]
    pace: Pace,
}

/// The option that overrides the guards of the publisher and of the sites.
#[derive(Debug, Args)]
pub struct Confirmation {
    /// Have the sites apply the version even if it leaves data behind, predates a migration or a release command, or takes the
    /// name or host of another app
    #[arg(short, long)]
    yes: bool,
}

/// The reason that a channel was not changed, or that its sites do not run its version.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum ChannelError {
    #[error(transparent)]
    Artifact(#[from] ArtifactError),
    #[error("failed to access the hub's registry: {0}")]
    Registry(#[from] oci::Error),
    #[error("failed to sign with --signing-key-file: {0}")]
    Signing(#[from] SigningError),
    #[error(
        "the version needs a new signature for --yes, or because it is older than that of {0}; pass --signing-key-file"
    )]
    NeedsKey(Channel),
    #[error(
        "the sites keep the changes of the release command of {0}, so the queries of an earlier version may fail; to return to it \
         anyway, pass --yes"
    )]
    PastReleaseCommand(String),
    #[error(
        "{} has a .skip file, so the sites would prune its objects; delete the .skip file to publish them, or pass --yes",
        .0.display()
    )]
    Skipped(PathBuf),
    #[error("{0} has no previous version to return to; promote one of `coracle channel history`")]
    NoPrevious(Channel),
    #[error("{0} has no version; publish one with `coracle deploy --channel` or `coracle channel publish`")]
    Empty(Channel),
    #[error(
        "the version has the Secret {0}, which the registries of the hub and the sites would store unencrypted; set its values with \
         `coracle secret set --sites`, or pass --allow-secrets"
    )]
    Secret(String),
    #[error("{0}; to promote the version anyway, pass --force")]
    Unproven(String),
    #[error(
        "the rollout of {channel} has halted: {reason}; publish a fix, or run `coracle channel rollback {channel}` or `coracle channel \
         resume {channel}`"
    )]
    Halted { channel: Channel, reason: String },
    #[error("no site has followed {0}, so the hub has no history of it")]
    NoHistory(Channel),
    #[error("--window: {0}")]
    Window(#[from] fleet::WindowError),
    #[error("{channel} is degraded at {count} of its sites")]
    Degraded { channel: Channel, count: usize },
    #[error("{channel} has failed at {count} of its sites")]
    Failed { channel: Channel, count: usize },
    #[error("some sites are still at work after {seconds} s; see `coracle channel status {channel}`")]
    Timeout { channel: Channel, seconds: u64 },
    #[error("another command has changed {0} in the meantime")]
    Superseded(Channel),
}

impl Command {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::Publish { path, channel, architecture, timeout, confirmation, window, options, cluster } => {
                let objects = directory::read(&path, confirmation.yes)?;
                let publisher =
                    Publisher::new(&cluster, channel, &options)?.confirmed(confirmation.yes).within(&window)?;
                publisher.publish(objects, &architecture, Duration::from_secs(timeout.into())).await
            }
            Self::Promote { version, tag, force, confirmation, window, options, cluster } => {
                let (name, reference) = parse_version(&version)?;
                let channel = parse(&format!("{name}:{}", tag.strip_prefix(&format!("{name}:")).unwrap_or(&tag)))?;
                let publisher =
                    Publisher::new(&cluster, channel, &options)?.confirmed(confirmation.yes).within(&window)?;
                publisher.promote(reference, !force).await
            }
            Self::Rollback { channel, confirmation, options, cluster } => {
                Publisher::new(&cluster, channel, &options)?.confirmed(confirmation.yes).roll_back().await
            }
            Self::Resume { channel, no_wait, pace, window, cluster } => {
                let options = PublishOptions { no_wait, pace, ..PublishOptions::default() };
                Publisher::new(&cluster, channel, &options)?.within(&window)?.resume().await
            }
            Self::History { channel, format, cluster } => {
                cluster.reject_site()?;
                history::print(&cluster.client()?, &channel, format).await
            }
            Self::Status { channel, wait, format, cluster } => {
                cluster.reject_site()?;
                spread::show(&cluster.client()?, &channel, wait, format).await
            }
        }
    }
}

impl PublishOptions {
    /// Whether an option was given that has no other use. The key does not count, because the environment may name one for all commands.
    pub fn needs_channel(&self) -> bool {
        self.no_wait || self.allow_secrets || self.pace.plan() != fleet::plan::Plan::default()
    }

    fn read_key(&self) -> Result<Option<PrivateKey>, ClientError> {
        let Some(path) = &self.signing_key_file else { return Ok(None) };
        let text = fs_utils::text::read(path).map_err(CliError::file(path))?;
        Ok(Some(PrivateKey::from_pem(&text).map_err(ChannelError::from)?))
    }
}

/// Parses `NAME:TAG`.
pub(crate) fn parse(text: &str) -> Result<Channel, ClientError> {
    text.parse::<Channel>().map_err(|error| CliError::Usage(error.to_string()).into())
}

/// Returns the name, and the tag or digest.
fn parse_version(text: &str) -> Result<(&str, &str), ClientError> {
    match text.split_once('@') {
        Some((_, digest)) => oci::Digest::parse(digest).map(drop).map_err(images::ImageError::from)?,
        None => parse(text).map(drop)?,
    }
    Ok(text.split_once(['@', ':']).unwrap_or_default())
}
