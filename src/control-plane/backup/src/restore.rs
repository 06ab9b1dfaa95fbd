//! Restores a snapshot into the data directory of a stopped server, as a new cluster of one member.
//!
//! The new cluster has the snapshot's CAs, so nodes and clients keep their credentials. It has a new cluster ID, so the
//! Raft handshake rejects the old cluster's servers.

use std::{
    error::Error,
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use cluster_pki::key_files;
use component_base::{SharedClock, blocking, clock::EARLIEST_PLAUSIBLE_TIME};
use encryption::{KEY_FILE, KeyFileError, Keyring};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use storage::DataDir;
use tokio::runtime::Handle;
use volume_archive::FrameReader;

use crate::{Header, SnapshotError, directory, find_reachable, format::Metadata, staging::Staging};

/// The number of revisions that are skipped without a usable clock, as Kubernetes recommends for etcd.
const SKIPPED_REVISIONS: u64 = 1_000_000_000;

/// The arguments of a restore.
pub struct Restore {
    /// The snapshot.
    pub file: PathBuf,
    /// The directory of the server's state. It need not exist.
    pub server_dir: PathBuf,
    /// A key file with the snapshot's key. Defaults to the server's own.
    pub key_file: Option<PathBuf>,
    /// Whether to proceed although a server of the snapshot's cluster is reachable.
    pub force: bool,
    /// The wall clock.
    pub clock: SharedClock,
}

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// The snapshot's header.
    pub header: Header,
    /// The revision at which the cluster continues.
    pub revision: u64,
    /// The number of servers that the snapshot's cluster had.
    pub servers: usize,
    /// The directory with the server's previous state, if it had any.
    pub replaced: Option<PathBuf>,
}

impl Restore {
    /// Performs the restore. A crash leaves either the previous state, or one that the next start completes.
    ///
    /// `write_server_files` receives the snapshot's [network configuration](crate::Source::network) and the staging
    /// directory. It must durably write `network.json` there, and an `identity.json` with a new cluster ID.
    ///
    /// # Errors
    /// Fails if the snapshot is damaged, its key is missing, or the server is running. The server's state is then
    /// unchanged.
    pub async fn run<N: DeserializeOwned, E: Error + Send + Sync + 'static>(
        self,
        write_server_files: impl FnOnce(N, &Path) -> Result<(), E> + Send + 'static,
    ) -> Result<Restored, SnapshotError> {
        blocking::run(move || self.run_blocking(write_server_files)).await
    }

    fn run_blocking<N: DeserializeOwned, E: Error + Send + Sync + 'static>(
        &self,
        write_server_files: impl FnOnce(N, &Path) -> Result<(), E>,
    ) -> Result<Restored, SnapshotError> {
        let server_dir = &self.server_dir;
        let mut reader = directory::open(&self.file)?;
        reader.verify()?;
        let header = reader.header.clone();
        if header.store_format > DataDir::GUEST_FORMAT {
            return Err(SnapshotError::TooNew);
        }

        let (metadata, content) = reader.decrypt::<N>(find_key(&header, self.key_file.as_deref(), server_dir)?)?;
        let keys = metadata.keyring()?;
        Staging::check(server_dir)?;
        if !self.force
            && let Some(member) = Handle::current().block_on(find_reachable(&metadata.members))
        {
            return Err(SnapshotError::PeerReachable(member));
        }

        let staging = Staging::begin(server_dir)?;
        let revision = next_revision(header.revision, self.clock.now());
        let guest_revision = header.guest_revision.map(|revision| next_revision(revision, self.clock.now()));
        let _store_lock = unpack(&metadata, content, revision, guest_revision, &staging.dir())?;
        write_server_files(metadata.network, &staging.dir()).map_err(|error| SnapshotError::Server(error.into()))?;

        add_keys(&server_dir.join(KEY_FILE), &keys)?;
        let replaced = staging.commit()?;
        Ok(Restored { header, revision, servers: metadata.members.len(), replaced })
    }
}

pub(crate) fn find_key(header: &Header, key_file: Option<&Path>, server_dir: &Path) -> Result<Keyring, SnapshotError> {
    let (keys, path) = match key_file.map(Path::to_owned) {
        // A copy may have passed through a password manager or an editor.
        Some(path) => {
            let text = fs_utils::text::read(&path).map_err(SnapshotError::file("read", &path))?;
            let keys = Keyring::decode(text.trim().as_bytes());
            (keys.map_err(|source| KeyFileError::Corrupt { path: path.clone(), source })?, path)
        }
        None => {
            let path = server_dir.join(KEY_FILE);
            (Keyring::read(&path)?, path)
        }
    };

    if keys.get(header.key).is_ok() { Ok(keys) } else { Err(SnapshotError::MissingKey { id: header.key, path }) }
}

/// Writes the stores, the registry and the PKI into `dir`, and returns the lock on the store.
fn unpack<N>(
    metadata: &Metadata<N>,
    mut content: impl Read,
    revision: u64,
    guest_revision: Option<u64>,
    dir: &Path,
) -> Result<DataDir, SnapshotError> {
    // Volumes are restored later, through their nodes.
    for _ in &metadata.volumes {
        FrameReader::new(&mut content).finish()?;
    }

    let store = DataDir::open(dir.join("store"))?;
    raft::restore(&store.database(), &mut content, revision)?;
    if let Some(revision) = guest_revision {
        raft::restore(&store.guest_database(), &mut content, revision)?;
        store.mark_guest_store()?;
    }

    let registry = dir.join("registry");
    registry::import(&registry, &metadata.blobs, &mut content).map_err(SnapshotError::file("restore", &registry))?;
    if content.read(&mut [0])? > 0 {
        return Err(SnapshotError::Corrupt("unexpected data at its end".to_owned()));
    }

    key_files::write(&metadata.pki, &dir.join("pki"))?;
    Ok(store)
}

/// Returns a revision above all that clients can have seen, so that their watches fail with 410 and they list again.
///
/// A fixed increment would reuse revisions when one snapshot is restored twice. The time in microseconds does not,
/// because no cluster writes a million revisions per second.
fn next_revision(snapshot: u64, now: Timestamp) -> u64 {
    let micros = u64::try_from(now.as_microsecond()).unwrap_or(0);
    if now > EARLIEST_PLAUSIBLE_TIME && micros > snapshot { micros } else { snapshot.saturating_add(SKIPPED_REVISIONS) }
}

/// Adds `keys` to a key file. Its other keys stay, because the replaced store needs them.
fn add_keys(path: &Path, keys: &Keyring) -> Result<(), SnapshotError> {
    let existing = match Keyring::read(path) {
        Err(KeyFileError::Corrupt { .. }) => {
            fs::copy(path, path.with_extension("corrupt")).map_err(SnapshotError::file("copy", path))?;
            Keyring::default()
        }
        existing => existing?,
    };
    Ok(keys.keys().iter().fold(existing, |all, key| all.with(key.clone())).write(path)?)
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn revision_exceeds_those_after_an_earlier_restore() {
        let now: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
        let first = next_revision(500, now);
        let latest = first + 100_000;

        let later = now + SignedDuration::from_secs(1);
        assert!(next_revision(500, later) > latest, "the same snapshot again");
        assert!(next_revision(first + 10, later) > latest, "a snapshot of the restored cluster");
        assert!(latest < 1 << 53, "JavaScript clients represent it exactly");
    }

    #[test]
    fn revision_increases_without_a_clock() {
        let booted = Timestamp::from_second(5).unwrap();
        for snapshot in [500, EARLIEST_PLAUSIBLE_TIME.as_microsecond().unsigned_abs() * 2] {
            assert_eq!(next_revision(snapshot, booted), snapshot + SKIPPED_REVISIONS);
        }
    }
}
