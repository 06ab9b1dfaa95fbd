//! The error of a subcommand that only needs a cluster's API.

use std::path::PathBuf;

use api_client::RequestError;
use cli_base::{CliError, cluster::LocateError};
use rollout::database::DatabaseError;

/// The reason that a subcommand failed. Messages name the fix where there is one.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A failure that any subcommand can have.
    #[error(transparent)]
    Cli(#[from] CliError),
    /// A project yields no version.
    #[error(transparent)]
    Project(#[from] project::Error),
    /// An app was not read or changed.
    #[error(transparent)]
    Rollout(#[from] rollout::Error),
    /// An image operation failed.
    #[error(transparent)]
    Images(#[from] ::images::ImageError),
    /// The dashboard failed to start.
    #[error(transparent)]
    Dashboard(#[from] ::dashboard::Error),
    /// `coracle delete` failed.
    #[error(transparent)]
    Delete(#[from] crate::apps::DeleteError),
    /// `coracle secret` failed.
    #[error(transparent)]
    Secret(#[from] crate::secret::SecretError),
    /// `coracle kv` failed.
    #[error(transparent)]
    Kv(#[from] crate::kv::KvError),
    /// `coracle publish` failed.
    #[error(transparent)]
    Publish(#[from] crate::publish::PublishError),
    /// `coracle dead-letters` failed.
    #[error(transparent)]
    DeadLetters(#[from] crate::dead_letters::DeadLetterError),
    /// `coracle migrations restore` failed.
    #[error(transparent)]
    Restore(#[from] crate::migrations::RestoreError),
    /// `coracle sql` failed.
    #[error(transparent)]
    Sql(#[from] crate::sql::SqlError),
    /// `coracle token` failed.
    #[error(transparent)]
    Token(#[from] crate::token::TokenError),
    /// A channel was not changed, or its sites have failed.
    #[error(transparent)]
    Channel(#[from] crate::channel::ChannelError),
    /// The user declined the removals of a deployment.
    #[error("nothing was changed; repeat the app's earlier options, or pass --yes")]
    Declined,
    /// The local CA is missing or unusable.
    #[error("failed to export the local CA: {0}")]
    LocalCa(String),
    /// `coracle new` would overwrite files.
    #[error("failed to create a project in {0}: the directory is not empty")]
    ProjectDirNotEmpty(PathBuf),
    /// The cluster registry returned an error response.
    #[error("failed to {action}: {message}")]
    #[expect(missing_docs, reason = "the message explains the fields")]
    Registry { action: String, message: String },
    /// The client binary lacks this subcommand.
    #[error(
        "`coracle {0}` needs the full binary on a Linux host, and this is the client; run it on a host of the cluster"
    )]
    NeedsHost(&'static str),
}

impl From<kube::Error> for ClientError {
    fn from(error: kube::Error) -> Self {
        Self::Cli(error.into())
    }
}

impl From<LocateError> for ClientError {
    fn from(error: LocateError) -> Self {
        Self::Cli(error.into())
    }
}

impl From<DatabaseError> for ClientError {
    fn from(error: DatabaseError) -> Self {
        Self::Sql(error.into())
    }
}

impl From<sqlite_client::Error> for ClientError {
    fn from(error: sqlite_client::Error) -> Self {
        Self::Sql(error.into())
    }
}

impl From<RequestError> for ClientError {
    fn from(error: RequestError) -> Self {
        Self::Cli(error.into())
    }
}
