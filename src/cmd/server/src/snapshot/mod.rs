//! The interface of [`backup`] for `coracle snapshot`, and the server's own part of a restore.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use component_base::{SharedClock, SharedEntropy};
use fs_utils::data_dir;

pub use backup::{
    BackupRecord, Bucket, DEFAULT_DIR, Download, Entry, Header, PATH, PartialFile, Restored, S3Settings, Schedule,
    SnapshotError, list, manual_name, verify, volume_warnings, volumes,
};
pub use backup::{DEFAULT_INTERVAL, GuestData, ON_SITE_PATH, Objects, SnapshotFile};

use crate::{Network, identity::Identity, network::record::Record};

/// Whether a server takes scheduled snapshots.
#[derive(Debug, Clone)]
pub enum Scheduling {
    /// It takes none.
    Off,
    /// It follows the operator's schedule.
    Configured(Schedule),
    /// It follows this schedule [within tighter limits](Schedule::run_by_default), unless the cluster predates that default.
    Default(Schedule),
}

/// Returns the directory of the server's state, which has the default key file.
pub fn server_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(data_dir::SERVER)
}

/// The arguments of a restore into the data directory of a stopped server.
pub struct Restore {
    /// The snapshot.
    pub file: PathBuf,
    /// The server's data directory. It need not exist.
    pub data_dir: PathBuf,
    /// A key file with the snapshot's key. Defaults to the server's own.
    pub key_file: Option<PathBuf>,
    /// Whether to proceed although a server of the snapshot's cluster is reachable.
    pub force: bool,
    /// The wall clock.
    pub clock: SharedClock,
    /// The source of the new cluster ID.
    pub entropy: SharedEntropy,
}

impl Restore {
    /// Restores the snapshot as a new cluster of one member.
    ///
    /// # Errors
    /// See [`backup::Restore::run`].
    pub async fn run(self) -> Result<Restored, SnapshotError> {
        let Self { file, data_dir, key_file, force, clock, entropy } = self;
        let write_server_files = move |network: Network, dir: &Path| {
            Record::from(network).write(dir)?;
            Identity::bootstrap(&*entropy).mark_store_opened(dir)
        };

        let server_dir = server_dir(&data_dir);
        backup::Restore { file, server_dir, key_file, force, clock }.run(write_server_files).await
    }
}
