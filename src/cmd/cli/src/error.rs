//! The error of a subcommand that needs a Linux host.

use std::path::PathBuf;

use cli_base::{CliError, cluster::LocateError};
use client::ClientError;
use daemon::DaemonError;

/// The reason that a subcommand failed.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A failure that any subcommand can have.
    #[error(transparent)]
    Cli(#[from] CliError),
    /// A subcommand failed that only needs a cluster's API.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A role failed, or its options are invalid.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// `--log` is invalid.
    #[error(transparent)]
    Logs(#[from] component_base::logs::InvalidFilter),
    /// The configuration file is invalid.
    #[error(transparent)]
    Config(#[from] crate::config::ConfigError),
    /// The server failed.
    #[error(transparent)]
    Server(#[from] server::ServerError),
    /// The agent failed.
    #[error(transparent)]
    Agent(#[from] agent::AgentError),
    /// `coracle member reset` failed.
    #[error(transparent)]
    Reset(#[from] server::ResetError),
    /// `coracle snapshot` failed.
    #[error(transparent)]
    Snapshot(#[from] server::snapshot::SnapshotError),
    /// A restore into a running cluster failed.
    #[error(transparent)]
    Restore(#[from] crate::snapshot::RestoreError),
    /// `coracle network reset` failed.
    #[error(transparent)]
    NodeNetwork(#[from] node_network::Error),
    /// The network options conflict with the cluster or the host.
    #[error(transparent)]
    Network(#[from] server::NetworkError),
    /// `coracle migrate check` could not read its input.
    #[error(transparent)]
    Migrate(#[from] crate::migrate::MigrateError),
    /// `coracle uninstall` failed.
    #[error(transparent)]
    Uninstall(#[from] crate::uninstall::UninstallError),
    /// `coracle upgrade` failed.
    #[error(transparent)]
    Upgrade(#[from] crate::upgrade::UpgradeError),
    /// A command on this host's image store failed.
    #[error(transparent)]
    NodeImage(#[from] crate::image::NodeImageError),
    /// `coracle kubeconfig --for-user` failed.
    #[error(transparent)]
    ForUser(#[from] crate::kubeconfig::UserError),
    /// `coracle kubeconfig --user` or `--revoke` failed.
    #[error(transparent)]
    Access(#[from] crate::kubeconfig::AccessError),
    /// `coracle config show` could not print an option.
    #[error("failed to serialize {key}: {source}")]
    SerializeOption { key: String, source: yaml::Error },
    /// `coracle snapshot save` would overwrite a file.
    #[error("{0} already exists; choose another name, or a directory")]
    SnapshotExists(PathBuf),
    /// A saved snapshot lacks a consistent copy of these volumes.
    #[error("the snapshot is saved, but incomplete: {0}")]
    SnapshotIncomplete(String),
    /// `coracle snapshot list --verify` found damaged snapshots.
    #[error("{failed} of {total} failed verification")]
    SnapshotVerification { failed: usize, total: usize },
    /// `coracle member add` was given the name of a member.
    #[error(
        "server {name:?} already exists, with ID {id} at {address}; choose another name, or run \
         `coracle member remove {id}` first if that server is permanently lost"
    )]
    MemberExists { name: String, id: u64, address: String },
    /// `coracle encryption rotate` stopped waiting, with the last status that it received.
    #[error("timed out waiting for the rotation, which the servers continue:\n{}", crate::encryption::describe(.0))]
    RotationTimeout(Box<server::EncryptionStatus>),
}

impl From<kube::Error> for HostError {
    fn from(error: kube::Error) -> Self {
        Self::Cli(error.into())
    }
}

impl From<LocateError> for HostError {
    fn from(error: LocateError) -> Self {
        Self::Cli(error.into())
    }
}
