//! The options of `coracle kv restore` and `coracle sql restore`. Reading a snapshot needs the store, so the caller of
//! those subcommands supplies the restore itself.

use std::path::PathBuf;

use clap::Args;

/// The arguments of a restore into a running cluster.
#[derive(Debug, Args)]
pub struct RestoreOptions {
    /// A snapshot's path or s3:// URL, or a directory or prefix to take the newest from. Defaults to the snapshot
    /// directory of the server on this host
    pub snapshot: Option<PathBuf>,
    /// Copy of a server's server/encryption/keys. Defaults to that file in the data directory
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// File that sets AWS_ACCESS_KEY_ID and the other variables for an s3:// URL. Defaults to snapshot-s3-env-file in
    /// the configuration file, or to the environment
    #[arg(long, env = "CORACLE_SNAPSHOT_S3_ENV_FILE", value_name = "FILE")]
    pub s3_env_file: Option<PathBuf>,
    /// Replace existing data without confirmation
    #[arg(short, long)]
    pub yes: bool,
}
