//! `coracle snapshot`: backs up and restores a cluster.

pub mod key_value;
mod list;
mod restore;
mod save;
mod selection;
pub mod sqlite;
mod volumes;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cli_base::{
    CliError,
    cluster::{LocateError, local_server_dir},
    output::print_hint,
    shutdown,
};
use daemon::Role;
use fs_utils::data_dir;
use server::snapshot::{self, Bucket, Header, S3Settings};

pub use self::{save::save_into, selection::RestoreError};
use crate::{HostError, config};

/// Subcommands of `coracle snapshot`.
#[derive(Debug, Subcommand)]
pub enum Snapshot {
    /// Save a snapshot of the running cluster, and print its path
    ///
    /// It contains the store, the key-value data, the CAs and the cluster registry's images. It is encrypted: restoring
    /// it needs the key in a server's server/encryption/keys.
    Save(save::Save),
    /// List snapshots, oldest first
    List(list::List),
    /// Restore a snapshot as a cluster with one server
    ///
    /// Stop all servers first. The data directory may be new. If it has a server's state, that is moved aside. To
    /// restore less, see `coracle sql restore`, `coracle kv restore` and `coracle snapshot restore-volumes`.
    Restore(restore::Restore),
    /// Restore the local volumes of a snapshot into the running cluster
    ///
    /// Each volume goes to the node that its PersistentVolume names. A volume that has data there is left as it is,
    /// unless --pvc selects it.
    RestoreVolumes(volumes::RestoreVolumes),
}

impl Snapshot {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        let handles_signals = matches!(self, Self::Save(_));
        let command = async {
            match self {
                Self::Save(command) => command.run().await,
                Self::List(command) => command.run().await,
                Self::Restore(command) => command.run().await,
                Self::RestoreVolumes(command) => command.run().await,
            }
        };

        // Dropping a transfer deletes its partial file.
        tokio::select! {
            result = command => result,
            () = shutdown::listen()?, if !handles_signals => Err(CliError::Exit(shutdown::INTERRUPTED).into()),
        }
    }
}

/// The settings that default to those of the server on this host.
#[derive(Debug, Args)]
struct LocalServer {
    /// Data directory of the server on this host. Defaults to the one in the configuration file
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// File that sets AWS_ACCESS_KEY_ID and the other variables for an s3:// URL. Defaults to snapshot-s3-env-file in
    /// the configuration file, or to the environment
    #[arg(long, env = "CORACLE_SNAPSHOT_S3_ENV_FILE", value_name = "FILE")]
    s3_env_file: Option<PathBuf>,
}

impl LocalServer {
    fn data_dir(&self) -> Result<PathBuf, CliError> {
        self.data_dir.clone().map_or_else(local_server_dir, Ok)
    }

    fn snapshot_dir(&self) -> Result<PathBuf, HostError> {
        if let Some(dir) = std::env::var_os("CORACLE_SNAPSHOT_DIR").filter(|dir| !dir.is_empty()) {
            return Ok(dir.into());
        }
        if let Some(dir) = configured("snapshot-dir")? {
            return Ok(dir);
        }

        let data_dir = self.data_dir()?;
        if !data_dir::has_server_state(&data_dir) {
            return Err(LocateError::NoServer(data_dir).into());
        }
        Ok(data_dir.join(snapshot::DEFAULT_DIR))
    }

    /// Returns a directory for a snapshot on its way to or from S3.
    fn transfer_dir(&self) -> PathBuf {
        self.snapshot_dir().unwrap_or_else(|_| std::env::temp_dir())
    }

    /// Returns `None` unless `path` is an `s3://` URL.
    fn bucket(&self, path: Option<&Path>) -> Result<Option<Bucket>, HostError> {
        let Some(location) = path.and_then(Path::to_str).and_then(s3::Location::parse_if_url) else { return Ok(None) };
        let location = location.map_err(|error| CliError::Usage(format!("invalid URL: {error}")))?;
        let env_file = match self.s3_env_file.clone() {
            None => configured("snapshot-s3-env-file")?,
            path => path,
        };
        Ok(Some(S3Settings { location, env_file }.open()?))
    }
}

fn configured(key: &str) -> Result<Option<PathBuf>, HostError> {
    Ok(config::paths(key, &[Role::Server, Role::Up])?.into_iter().next())
}

fn warn_about_missing_blobs(header: &Header) {
    if header.missing_blobs > 0 {
        print_hint(&format!(
            "warning: the snapshot lacks {} of the cluster registry's files, which no reachable server had. Push their \
            images again.",
            header.missing_blobs
        ));
    }
}
