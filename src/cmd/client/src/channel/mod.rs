//! `coracle channel`: publishes versions for the sites of a hub, moves their tags, and shows how far they have spread.

mod directory;
mod publish;
mod spread;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use cli_base::{CliError, cluster::ClusterOptions, heading, output::Format};
use fleet::{Channel, artifact::ArtifactError};
use signature::{PrivateKey, SigningError};

pub use self::publish::Publisher;
pub(crate) use self::spread::architectures;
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
        #[command(flatten)]
        confirmation: Confirmation,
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
    /// Show which sites run a channel's version, which have failed and why, and when each was last seen. Fails if one has failed
    Status {
        /// Channel, as NAME:TAG
        channel: Channel,
        /// First wait until every connected site has applied the version, has failed or is held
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
    #[error("{0} has no previous version; promote one with `coracle channel promote`")]
    NoPrevious(Channel),
    #[error("{0} has no version; publish one with `coracle deploy --channel` or `coracle channel publish`")]
    Empty(Channel),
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
            Self::Publish { path, channel, architecture, timeout, confirmation, options, cluster } => {
                let objects = directory::read(&path, confirmation.yes)?;
                let publisher = Publisher::new(&cluster, channel, &options)?.confirmed(confirmation.yes);
                publisher.publish(objects, &architecture, Duration::from_secs(timeout.into())).await
            }
            Self::Promote { version, tag, confirmation, options, cluster } => {
                let (name, reference) = parse_version(&version)?;
                let channel = parse(&format!("{name}:{}", tag.strip_prefix(&format!("{name}:")).unwrap_or(&tag)))?;
                Publisher::new(&cluster, channel, &options)?.confirmed(confirmation.yes).promote(reference).await
            }
            Self::Rollback { channel, confirmation, options, cluster } => {
                Publisher::new(&cluster, channel, &options)?.confirmed(confirmation.yes).roll_back().await
            }
            Self::Status { channel, wait, format, cluster } => {
                cluster.reject_site()?;
                spread::show(&cluster.client()?, &channel, wait, format).await
            }
        }
    }
}

impl PublishOptions {
    /// Whether `--no-wait` was given. The key does not count, because the environment may name one for all commands.
    pub fn needs_channel(&self) -> bool {
        self.no_wait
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
