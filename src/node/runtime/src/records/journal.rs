//! The append-only journal file and its compaction.
//!
//! An append is one `pwrite` and is not fsynced: it survives a crash of the runtime, and after a power loss the Pods
//! must be restarted anyway. Compaction is atomic and durable. It replays the file, so there is no index in memory.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
};

use super::entry::{Entry, Kind, LiveSandbox, replay};

/// The number of removals that justifies a compaction, unless nothing is left.
const COMPACTION_REMOVALS_MIN: usize = 256;

#[derive(Debug)]
pub(super) struct Journal {
    path: PathBuf,
    /// Opened by the first write after a compaction.
    file: Option<File>,
    /// The offset of the next entry.
    length: u64,
    /// Entries of [`Journal::append_eventually`] that failed to be written. They precede the next entry.
    pending: Vec<u8>,
    /// The number of sandboxes and containers in the file, including removed ones.
    created: usize,
    /// The number of removals since the last attempt to compact.
    removed: usize,
    is_closed: bool,
}

impl Journal {
    /// Opens an existing journal and returns its contents.
    pub fn open(path: PathBuf) -> io::Result<(Self, Vec<u8>)> {
        let bytes = fs::read(&path)?;
        // A torn tail stays in place, and readers skip it.
        let length = bytes.len() as u64;
        Ok((Self { path, file: None, length, pending: Vec::new(), created: 0, removed: 0, is_closed: false }, bytes))
    }

    /// Initializes the compaction counters from the number of objects that are live and that were ever created.
    pub fn set_counts(&mut self, live: usize, created: usize) {
        self.created = created;
        self.removed = created.saturating_sub(live);
    }

    /// Appends an entry. After an error, the entry has no effect.
    pub fn append(&mut self, entry: Entry<'_>) -> io::Result<()> {
        let earlier = self.pending.len();
        entry.encode(&mut self.pending);
        self.flush().inspect_err(|_| self.pending.truncate(earlier))?;

        self.created += usize::from(matches!(entry.kind, Kind::Sandbox | Kind::Container));
        Ok(())
    }

    /// Appends an entry, or queues it if the write fails. Pods must be removable from a full disk.
    pub fn append_eventually(&mut self, entry: Entry<'_>) {
        let is_first = self.pending.is_empty();
        entry.encode(&mut self.pending);
        if let Err(error) = self.flush()
            && is_first
        {
            tracing::warn!(%error, path = %self.path.display(), "failed to write journal; retrying with the next entry");
        }

        self.removed += usize::from(entry.kind == Kind::Removed);
        let is_half_obsolete = self.removed >= COMPACTION_REMOVALS_MIN && self.removed * 2 >= self.created;
        if entry.kind == Kind::Removed
            && (is_half_obsolete || self.removed >= self.created)
            && let Err(error) = self.compact()
        {
            tracing::warn!(%error, path = %self.path.display(), "failed to compact journal");
        }
    }

    /// Makes all later writes fail.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    fn check_open(&self) -> io::Result<()> {
        if self.is_closed { Err(io::Error::other("another runtime has taken over")) } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.check_open()?;
        let file = match &mut self.file {
            Some(file) => file,
            closed => closed.insert(File::options().write(true).open(&self.path)?),
        };
        // The next write overwrites whatever a failed one leaves.
        file.write_all_at(&self.pending, self.length)?;

        self.length += self.pending.len() as u64;
        self.pending = Vec::new();
        Ok(())
    }

    fn compact(&mut self) -> io::Result<()> {
        self.check_open()?;
        self.removed = 0;
        let mut bytes = fs::read(&self.path)?;
        bytes.truncate(usize::try_from(self.length).unwrap_or(usize::MAX));
        bytes.extend_from_slice(&self.pending);

        let live = replay(&bytes);
        let mut compacted = Vec::new();
        live.iter().flat_map(LiveSandbox::entries).for_each(|entry| entry.encode(&mut compacted));

        let replaced = if compacted.is_empty() {
            File::create(&self.path).map(drop)
        } else {
            fs_utils::files::write_private(&self.path, &compacted)
        };

        // The file may have been replaced despite an error, if only the directory's fsync failed.
        if replaced.is_ok() || fs::read(&self.path).is_ok_and(|current| current == compacted) {
            self.file = None;
            self.length = compacted.len() as u64;
            self.pending = Vec::new();
            self.created = live.iter().map(|sandbox| 1 + sandbox.containers.len()).sum();
        }
        replaced
    }
}
