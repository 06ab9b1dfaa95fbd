//! The on-disk state of sandboxes and containers, which survives a restart of the runtime.
//!
//! ```text
//!   ROOT/sandboxes/journal               the records of all sandboxes and containers
//!                 /SANDBOX/CONTAINER/    a container's root file system and bundle, if it has any
//!                         /pod/          files that Linux containers share; see `runtime_oci`
//!   ROOT/guests/CONTAINER/               the files of a Wasm container under Landlock, linked from its directory above
//! ```
//!
//! A change is appended to the journal before its call returns, so a crash can tear only the entry of a call that got no
//! response. On a full disk, creating and starting fail, while exits, stops and removals are queued in memory.
//!
//! The journal is format 2 of the directory. Format 1 is migrated at start, and a release that supports only format 1 then rejects the directory.
//! The records from which HTTP containers resume are encrypted with a key that only the agent and the runtime hold in memory.

mod directories;
mod entry;
mod format_1;
mod journal;
#[cfg(test)]
mod tests;
mod types;

use std::{
    collections::{HashMap, HashSet},
    fs,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use prost::Message;

pub use self::types::{ContainerRecord, EXIT_KILLED, ExitRecord, SandboxRecord, uses_host_network};
use self::{
    entry::{Entry, Kind, LiveContainer, LiveSandbox},
    journal::Journal,
};
use crate::state_dir::{StateDirError, io_error};

/// The directory of the records, in the runtime's root directory.
pub const SANDBOXES_DIR: &str = "sandboxes";
/// The directory that workers under Landlock can write to, in the runtime's root directory.
pub const GUESTS_DIR: &str = "guests";
const JOURNAL: &str = "journal";

/// A sandbox read back from disk.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveredSandbox {
    /// The sandbox's record.
    pub sandbox: SandboxRecord,
    /// Whether it was stopped.
    pub stopped: bool,
    /// Its containers, except those that were never started.
    pub containers: Vec<RecoveredContainer>,
}

/// A started container read back from disk.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveredContainer {
    /// The container's record.
    pub record: ContainerRecord,
    /// The start time in Unix nanoseconds.
    pub started_at: i64,
    /// The exit status, or `None` if the runtime exited first.
    pub exit: Option<ExitRecord>,
}

/// The `sandboxes` directory.
#[derive(Debug)]
pub struct Records {
    dir: PathBuf,
    journal: Mutex<Journal>,
}

type RecordResult = Result<(), StateDirError>;

impl Records {
    /// Opens the records under `root`, migrating format 1, and returns all sandboxes in the order of creation.
    /// Containers that were never started and directories without a record are removed.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or cleaned up.
    pub fn open(root: &Path) -> Result<(Self, Vec<RecoveredSandbox>), StateDirError> {
        let dir = root.join(SANDBOXES_DIR);
        fs::create_dir_all(&dir).map_err(io_error("create", &dir))?;

        let path = dir.join(JOURNAL);
        if !path.try_exists().map_err(io_error("read", &path))? {
            fs_utils::files::write_private(&path, &format_1::to_journal(&dir)?).map_err(io_error("create", &path))?;
        }

        let (mut journal, bytes) = Journal::open(path.clone()).map_err(io_error("read", &path))?;
        let live = entry::replay(&bytes);
        let created = entry::entries(&bytes).filter(|entry| matches!(entry.kind, Kind::Sandbox | Kind::Container));
        journal.set_counts(live.iter().map(|sandbox| 1 + sandbox.containers.len()).sum(), created.count());

        let recovered: Vec<_> = live.iter().filter_map(|sandbox| recover_sandbox(sandbox, &mut journal)).collect();
        directories::remove_orphans(&dir, &recovered)?;
        directories::remove_orphaned_guests(&root.join(GUESTS_DIR), &recovered);
        Ok((Self { dir, journal: Mutex::new(journal) }, recovered))
    }

    /// Returns the path of a container's directory, which may not exist.
    pub fn container_dir(&self, sandbox: &str, container: &str) -> PathBuf {
        self.dir.join(sandbox).join(container)
    }

    /// Returns the directory that has a Wasm container's files instead, if its worker is under Landlock.
    pub fn guest_dir(&self, container: &str) -> PathBuf {
        self.dir.with_file_name(GUESTS_DIR).join(container)
    }

    /// Returns the directory of all sandboxes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Records a new sandbox.
    pub fn create_sandbox(&self, record: &SandboxRecord) -> RecordResult {
        self.append(Entry::new(Kind::Sandbox, &record.id, &record.encode()))
    }

    /// Records that a sandbox is stopped.
    pub fn mark_stopped(&self, sandbox: &str) {
        self.journal.lock().append_eventually(Entry::new(Kind::Stopped, sandbox, &[]));
    }

    /// Removes a sandbox with all its containers and files.
    pub fn remove_sandbox(&self, sandbox: &str) -> RecordResult {
        let dir = self.dir.join(sandbox);
        for container in directories::list(&dir).unwrap_or_default() {
            directories::remove(&self.guest_dir(&container))?;
        }
        directories::remove(&dir)?;
        self.journal.lock().append_eventually(Entry::new(Kind::Removed, sandbox, &[]));
        Ok(())
    }

    /// Records a new container.
    pub fn create_container(&self, sandbox: &str, record: &ContainerRecord) -> RecordResult {
        self.append(Entry { kind: Kind::Container, id: &record.id, sandbox, body: &record.encode_to_vec() })
    }

    /// Reads the [`ContainerRecord::sealed_config`] of the containers `ids` back, by ID. This blocks.
    pub fn sealed_configs(&self, ids: &HashSet<String>) -> Result<HashMap<String, Vec<u8>>, StateDirError> {
        // Compaction replaces the file atomically, and readers skip a torn tail.
        let path = self.dir.join(JOURNAL);
        let bytes = fs::read(&path).map_err(io_error("read", &path))?;

        let created = entry::entries(&bytes).filter(|entry| entry.kind == Kind::Container && ids.contains(entry.id));
        let records = created.filter_map(|entry| ContainerRecord::decode(entry.body).ok());
        Ok(records.map(|record| (record.id, record.sealed_config)).collect())
    }

    /// Records that a container is about to start.
    pub fn mark_started(&self, container: &str, at: i64) -> RecordResult {
        self.append(Entry::new(Kind::Started, container, &at.to_le_bytes()))
    }

    /// Reverts [`Records::mark_started`] after a failed start.
    pub fn unmark_started(&self, container: &str) {
        self.journal.lock().append_eventually(Entry::new(Kind::StartFailed, container, &[]));
    }

    /// Records a container's new resources.
    pub fn mark_resized(&self, container: &str, resources: &cri::v1::LinuxContainerResources) {
        self.journal.lock().append_eventually(Entry::new(Kind::Resized, container, &resources.encode_to_vec()));
    }

    /// Makes all later writes fail, because the journal belongs to the next runtime.
    pub fn close(&self) {
        self.journal.lock().close();
    }

    /// Records a container's exit status.
    pub fn mark_exited(&self, container: &str, exit: &ExitRecord) {
        self.journal.lock().append_eventually(Entry::new(Kind::Exited, container, &exit.encode_to_vec()));
    }

    /// Removes a container and its files.
    pub fn remove_container(&self, sandbox: &str, container: &str) -> RecordResult {
        self.remove_container_files(sandbox, container)?;
        self.journal.lock().append_eventually(Entry::new(Kind::Removed, container, &[]));
        Ok(())
    }

    /// Removes the files of a container whose creation failed. Recovery drops its record, if there is one.
    pub fn remove_container_files(&self, sandbox: &str, container: &str) -> RecordResult {
        directories::remove(&self.guest_dir(container))?;
        directories::remove_container(&self.container_dir(sandbox, container))
    }

    fn append(&self, entry: Entry<'_>) -> RecordResult {
        self.journal.lock().append(entry).map_err(|error| io_error("write", &self.dir.join(JOURNAL))(error))
    }
}

/// Decodes a sandbox. Whatever cannot be recovered is removed from `journal`.
fn recover_sandbox(live: &LiveSandbox<'_>, journal: &mut Journal) -> Option<RecoveredSandbox> {
    let mut remove = |created: Entry<'_>| journal.append_eventually(Entry::new(Kind::Removed, created.id, &[]));
    let Some(sandbox) = SandboxRecord::decode(live.created.id, live.created.body) else {
        tracing::warn!(sandbox = live.created.id, "removing sandbox with an invalid record");
        remove(live.created);
        return None;
    };

    let mut containers = Vec::with_capacity(live.containers.len());
    for container in &live.containers {
        match recover_container(container) {
            Some(recovered) => containers.push(recovered),
            // The kubelet will create a new container.
            None => remove(container.created),
        }
    }
    Some(RecoveredSandbox { sandbox, stopped: live.stopped.is_some(), containers })
}

/// Returns `None` if the container was never started.
fn recover_container(live: &LiveContainer<'_>) -> Option<RecoveredContainer> {
    let mut record = ContainerRecord::decode(live.created.body).ok()?;
    record.resources = live.resized.and_then(|resized| Message::decode(resized.body).ok()).or(record.resources);

    Some(RecoveredContainer {
        started_at: i64::from_le_bytes(live.started?.body.try_into().ok()?),
        record,
        exit: live.exited.and_then(|exited| ExitRecord::decode(exited.body).ok()),
    })
}
