//! Replaces a server's state with a restored one, atomically with respect to crashes.
//!
//! ```text
//! 1  The new state is written to server/restore.partial/new/.
//! 2  restore.partial is renamed to restore. This commits.
//! 3  Each entry of server/ moves into restore/, and its successor moves out of restore/new/.
//! 4  restore is renamed to replaced-N.
//! ```
//!
//! After a crash, the next start or restore undoes step 1 or repeats steps 3 and 4. `server/` itself is never renamed,
//! because it and `server/encryption/` may be mount points.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use fs_utils::{files, pid_file::PidFile};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use storage::DataDir;

use super::SnapshotError;

const PARTIAL: &str = "restore.partial";
const COMMITTED: &str = "restore";
const NEW: &str = "new";
/// Excludes other processes from steps 3 and 4, during which the store and its lock move.
const LOCK: &str = "restore.lock";
const STORE: &str = "store";
/// The entries of the server's directory that a restore replaces.
const ENTRIES: [&str; 5] = [STORE, "registry", "pki", "network.json", "identity.json"];

/// Exclusive access to the directory of a stopped server. Dropping it discards the staged state.
pub(super) struct Staging {
    server_dir: PathBuf,
    _locks: [PidFile; 2],
}

impl Staging {
    /// Checks that the server is stopped and that its state can be replaced. This changes nothing.
    pub fn check(server_dir: &Path) -> Result<(), SnapshotError> {
        let existing = server_dir.ancestors().take(2).find_map(|dir| Some((dir, fs::metadata(dir).ok()?)));
        let Some((dir, metadata)) = existing else { return Ok(()) };
        if metadata.uid() != rustix::process::geteuid().as_raw() && metadata.uid() != 0 {
            return Err(SnapshotError::ForeignOwner(dir.to_owned()));
        }

        let store = server_dir.join(STORE);
        if PidFile::is_locked(&store.join("LOCK")) {
            DataDir::lock(&store)?;
        }

        let fixed = ENTRIES.iter().map(|name| server_dir.join(name)).find(|path| is_elsewhere(path, metadata.dev()));
        fixed.map_or(Ok(()), |path| Err(SnapshotError::NotReplaceable(path)))
    }

    /// Locks the server's directory, and creates [`Self::dir`].
    pub fn begin(server_dir: &Path) -> Result<Self, SnapshotError> {
        files::create_private_dir(server_dir).map_err(SnapshotError::file("create", server_dir))?;
        let restore_lock = lock(server_dir)?;
        roll_forward(server_dir, &mut || Ok(()))?;

        let store = server_dir.join(STORE);
        files::create_private_dir(&store).map_err(SnapshotError::file("create", &store))?;
        let staging = Self { server_dir: server_dir.to_owned(), _locks: [restore_lock, DataDir::lock(&store)?] };

        remove_incomplete_restore(server_dir);
        let dir = staging.dir();
        if dir.exists() {
            return Err(SnapshotError::file("create", &dir)(io::ErrorKind::AlreadyExists.into()));
        }
        files::create_private_dir(&dir).map_err(SnapshotError::file("create", &dir))?;
        Ok(staging)
    }

    /// The directory for the new state.
    pub fn dir(&self) -> PathBuf {
        self.server_dir.join(PARTIAL).join(NEW)
    }

    /// Activates the new state, which must be durable. Returns the directory with the previous state, if there was any.
    pub fn commit(self) -> Result<Option<PathBuf>, SnapshotError> {
        self.commit_stepwise(&mut || Ok(()))
    }

    /// Calls `before_step` before each change to the disk. An error from it simulates a crash.
    fn commit_stepwise(&self, before_step: Hook<'_>) -> Result<Option<PathBuf>, SnapshotError> {
        rename(&self.server_dir.join(PARTIAL), &self.server_dir.join(COMMITTED), before_step)?;
        roll_forward(&self.server_dir, before_step)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        remove_incomplete_restore(&self.server_dir);
    }
}

type Hook<'a> = &'a mut dyn FnMut() -> io::Result<()>;

/// Completes a restore that was interrupted after it had committed.
///
/// # Errors
/// Fails if the restore is still running, or on an I/O error.
pub fn finish_interrupted_restore(server_dir: &Path) -> Result<(), SnapshotError> {
    if server_dir.join(COMMITTED).exists() {
        let _lock = lock(server_dir)?;
        tracing::warn!("completing an interrupted restore");
        roll_forward(server_dir, &mut || Ok(()))?;
    }
    Ok(())
}

/// Deletes the files of a restore that never committed. The caller must hold the store's lock.
pub fn remove_incomplete_restore(server_dir: &Path) {
    let dir = server_dir.join(PARTIAL);
    if let Some(error) = fs::remove_dir_all(&dir).err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(%error, dir = %dir.display(), "failed to delete an incomplete restore");
    }
}

/// Performs what remains of steps 3 and 4.
fn roll_forward(server_dir: &Path, before_step: Hook<'_>) -> Result<Option<PathBuf>, SnapshotError> {
    let committed = server_dir.join(COMMITTED);
    if !committed.exists() {
        return Ok(None);
    }

    let new = committed.join(NEW);
    for name in ENTRIES.into_iter().filter(|name| new.join(name).exists()) {
        let current = server_dir.join(name);
        if current.exists() {
            // The name is taken if another subcommand has created an empty store since a crash.
            let aside = Some(committed.join(name)).filter(|path| !path.exists());
            rename(&current, &aside.unwrap_or_else(|| numbered(&committed, name)), before_step)?;
        }
        rename(&new.join(name), &current, before_step)?;
    }

    // On a new host, there is only the empty store that was created for its lock.
    let is_state = |name: &&str| committed.join(if *name == STORE { "store/db" } else { name }).exists();
    if !ENTRIES.iter().any(is_state) {
        return fs::remove_dir_all(&committed).map(|()| None).map_err(SnapshotError::file("delete", &committed));
    }

    // It is empty, or was removed before a crash.
    let _ = fs::remove_dir(new);
    let replaced = numbered(server_dir, "replaced");
    rename(&committed, &replaced, before_step)?;
    Ok(Some(replaced))
}

/// Returns the first `NAME-N` in `dir` that does not exist.
fn numbered(dir: &Path, name: &str) -> PathBuf {
    let mut paths = (1_u64..).map(|number| dir.join(format!("{name}-{number}")));
    paths.find(|path| !path.exists()).expect("a directory has finitely many entries")
}

/// Renames durably, so that a power cut cannot reorder the steps.
fn rename(from: &Path, to: &Path, before_step: Hook<'_>) -> Result<(), SnapshotError> {
    let sync = || [to, from].into_iter().filter_map(Path::parent).try_for_each(|dir| File::open(dir)?.sync_all());
    before_step().and_then(|()| fs::rename(from, to)).and_then(|()| sync()).map_err(SnapshotError::file("move", from))
}

fn lock(server_dir: &Path) -> Result<PidFile, SnapshotError> {
    let path = server_dir.join(LOCK);
    PidFile::acquire(&path).map_err(io::Error::other).map_err(SnapshotError::file("lock", &path))
}

/// Whether `path` is a symlink or a mount point. `device` is that of its parent.
fn is_elsewhere(path: &Path, device: u64) -> bool {
    // Only `statx` reveals a bind mount of the same file system.
    let statx = rustix::fs::statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    statx.is_ok_and(|statx| statx.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        || fs::symlink_metadata(path).is_ok_and(|entry| entry.is_symlink() || (entry.is_dir() && entry.dev() != device))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 5] = ["store/db", "registry/blob", "pki/ca.key", "network.json", "identity.json"];

    fn write_state(dir: &Path, content: &str) {
        for path in FILES.map(|file| dir.join(file)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }

    fn read_state(dir: &Path) -> [String; 5] {
        FILES.map(|file| fs::read_to_string(dir.join(file)).unwrap_or_default())
    }

    #[test]
    fn crash_at_any_step_leaves_the_old_state_or_completes_the_restore() {
        for crash_at in 0.. {
            let dir = tempfile::tempdir().unwrap();
            write_state(dir.path(), "old");
            let staging = Staging::begin(dir.path()).unwrap();
            write_state(&staging.dir(), "new");

            let mut steps = 0..;
            let mut crash = || if steps.next() == Some(crash_at) { Err(io::Error::other("crash")) } else { Ok(()) };
            let completed = staging.commit_stepwise(&mut crash).is_ok();
            drop(staging);
            finish_interrupted_restore(dir.path()).unwrap();

            let states = [dir.path(), &dir.path().join("replaced-1")].map(read_state);
            let expected = if crash_at == 0 { ["old", ""] } else { ["new", "old"] };
            assert_eq!(states, expected.map(|content| [content; 5].map(str::to_owned)), "crash at step {crash_at}");
            assert!(!dir.path().join(COMMITTED).exists() && !dir.path().join(PARTIAL).exists());
            if completed {
                assert_eq!(crash_at, 2 + 2 * ENTRIES.len());
                break;
            }
        }
    }

    #[test]
    fn restore_on_a_new_host_leaves_no_replaced_state() {
        let dir = tempfile::tempdir().unwrap();
        let staging = Staging::begin(dir.path()).unwrap();
        write_state(&staging.dir(), "new");

        assert_eq!(staging.commit().unwrap(), None);
        assert_eq!(read_state(dir.path()), ["new"; 5]);
    }

    #[test]
    fn symlinked_store_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(".", dir.path().join(STORE)).unwrap();
        assert!(matches!(Staging::check(dir.path()), Err(SnapshotError::NotReplaceable(_))));
    }
}
