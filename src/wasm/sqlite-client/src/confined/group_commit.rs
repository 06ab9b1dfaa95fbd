//! Commits small transactions to a WAL, with one sync for all that are waiting.
//!
//! ```text
//!  append      The writer adds its frames, and passes the lock on. Blocking connections see its pages from memory.
//!  flush       The first waiter syncs the WAL, and writes the pages of all pending commits to the file.
//!  checkpoint  Once the commits pause, a thread syncs the file, deletes the WAL and releases the exclusive lock.
//! ```
//!
//! The file thus has exactly the acknowledged commits, and the WAL is read only after a crash. An I/O error fails all pending
//! commits, and leaves the WAL as a crash would.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::{FileExt, MetadataExt},
    sync::{Arc, OnceLock},
    thread,
    time::Instant,
};

use disk_quota::{DiskQuota, ESSENTIAL_JOURNAL_BYTES, Position, Purpose, Reservation};
use parking_lot::MutexGuard;
use rustix::fs::OFlags;

use super::{
    directory::{JOURNAL, WAL},
    file_lock,
    locks::RETENTION,
    shared::{SharedFile, State},
    wal::{self, Pages, Wal},
};

/// The WAL starts again at this size, up to which no quota rejects it.
const WAL_BYTES_MAX: u64 = ESSENTIAL_JOURNAL_BYTES;
/// The most that a transaction buffers of its pages, and of its journal.
pub const TRANSACTION_BYTES_MAX: u64 = WAL_BYTES_MAX / 2;

/// A transaction in the WAL.
pub struct Commit {
    pages: Pages,
    _reservations: Vec<Reservation>,
    /// Set once it is known whether the commit is durable.
    is_durable: OnceLock<bool>,
}

impl Commit {
    pub fn has_failed(&self) -> bool {
        self.is_durable.get() == Some(&false)
    }
}

pub fn failed() -> io::Error {
    io::Error::other("failed to write the WAL or the database file")
}

/// Copies the part of `pages` at `offset` to `buffer`, and returns whether they have that offset.
pub fn read_from(pages: &Pages, offset: u64, buffer: &mut [u8]) -> bool {
    let page = pages.range(..=offset).next_back();
    let rest = page.and_then(|(start, page)| page.get(usize::try_from(offset - start).ok()?..)).unwrap_or_default();
    // SQLite reads beyond a page only before it knows the page size, and then reads again.
    let length = rest.len().min(buffer.len());
    buffer[..length].copy_from_slice(&rest[..length]);
    length > 0
}

impl SharedFile {
    /// Like [`read_from`], for the pending commits.
    pub fn read_pending(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.state.lock().pending.iter().rev().any(|commit| read_from(&commit.pages, offset, buffer))
    }

    /// Appends a transaction for the holder of the exclusive lock. `file` is its descriptor, by whose path `quota` applies.
    pub fn append(self: &Arc<Self>, pages: Pages, file: &File, quota: &DiskQuota) -> io::Result<Arc<Commit>> {
        // Once the commit is durable, applying it must not fail for lack of space. SQLite ignores the pages beyond its page count.
        let size = file.metadata()?.len();
        let mut new_size = size;
        let mut page_bytes = 0;
        let mut reservations = Vec::new();
        for (offset, page) in &pages {
            reservations.push(quota.reserve_write(file, Position::At(*offset), page.len(), Purpose::Database)?);
            let end = offset + page.len() as u64;
            if end > size {
                let start = size.max(*offset);
                file.write_all_at(&vec![0; (end - start) as usize], start)?;
                new_size = end;
            }
            page_bytes = page.len() as u32;
        }

        let mut slot = self.wal.lock();
        let wal = self.wal_for(&mut slot, &pages, page_bytes)?;
        wal.append(&pages, new_size, quota)?;

        let mut state = self.state.lock();
        if state.has_hot_wal {
            return Err(failed());
        }
        let commit = Commit { pages, _reservations: reservations, is_durable: OnceLock::new() };
        Ok(state.pending.push_back_mut(Arc::new(commit)).clone())
    }

    /// Returns a WAL that has space for `pages`.
    fn wal_for<'a>(
        self: &Arc<Self>,
        slot: &'a mut Option<Wal>,
        pages: &Pages,
        page_bytes: u32,
    ) -> io::Result<&'a mut Wal> {
        if self.state.lock().has_hot_wal {
            return Err(failed());
        }

        match slot {
            None => Ok(slot.insert(self.create_wal(page_bytes)?)),
            Some(wal) => {
                if wal.length_with(pages) > WAL_BYTES_MAX {
                    let restarted = self.restart_wal(wal.file.clone(), page_bytes);
                    *wal = restarted.inspect_err(|error| self.fail(&mut self.state.lock(), error))?;
                }
                Ok(wal)
            }
        }
    }

    fn restart_wal(&self, file: Arc<File>, page_bytes: u32) -> io::Result<Wal> {
        self.sync_database()?;
        let wal = Wal::start(file, page_bytes)?;
        // With the old header, a crash could replay just the first of the old frames.
        wal.file.sync_data()?;
        Ok(wal)
    }

    fn create_wal(self: &Arc<Self>, page_bytes: u32) -> io::Result<Wal> {
        // A writer that crashed before it changed the file leaves a journal, whose rollback would undo the new commits.
        self.directory.delete(JOURNAL)?;
        // The WAL must never be replayed into a database that replaces this one, so the lock makes its recovery wait.
        let file = self.directory.create_log(WAL, &self.file)?;
        file_lock::lock_wal(&file)?;
        let wal = Wal::start(Arc::new(file), page_bytes)?;

        let shared = self.clone();
        let file = Arc::downgrade(&wal.file);
        thread::Builder::new().name("sqlite-wal".to_owned()).spawn(move || {
            let is_current =
                |slot: &Option<Wal>| slot.as_ref().is_some_and(|wal| Arc::as_ptr(&wal.file) == file.as_ptr());
            shared.checkpoint_when_idle(is_current);
        })?;

        let mut state = self.state.lock();
        state.wal_file = Some(wal.file.clone());
        state.turns.lock(Instant::now());
        state.may_have_journal = false;
        Ok(wal)
    }

    /// Returns once `commit` is durable, and visible to all readers.
    pub fn wait_for(&self, commit: &Commit) -> io::Result<()> {
        let mut state = self.state.lock();
        loop {
            match commit.is_durable.get() {
                Some(true) => return Ok(()),
                Some(false) => return Err(failed()),
                None if state.is_flushing => self.changed.wait(&mut state),
                None => self.flush(&mut state),
            }
        }
    }

    fn flush(&self, state: &mut MutexGuard<'_, State>) {
        let group: Vec<_> = state.pending.iter().cloned().collect();
        state.is_flushing = true;

        let wal = state.wal_file.clone();
        let mut result = MutexGuard::unlocked(state, || wal.ok_or_else(failed)?.sync_data());
        if result.is_ok() {
            state.is_applying = true;
            self.changed.wait_while(state, |state| state.inline_readers > 0);
            result = MutexGuard::unlocked(state, || self.apply(&group));
            self.update_stamp(state);
            state.is_applying = false;
        }

        match result {
            Ok(()) => {
                for commit in group {
                    commit.is_durable.get_or_init(|| true);
                }
                state.pending.retain(|commit| commit.is_durable.get().is_none());
            }
            Err(error) => self.fail(state, &error),
        }
        state.is_flushing = false;
        state.last_flush = Some(Instant::now());
        self.changed.notify_all();
    }

    fn apply(&self, group: &[Arc<Commit>]) -> io::Result<()> {
        let mut latest: BTreeMap<&u64, &Vec<u8>> = BTreeMap::new();
        for commit in group {
            latest.extend(&commit.pages);
        }
        latest.into_iter().try_for_each(|(offset, page)| self.file.write_all_at(page, *offset))
    }

    fn fail(&self, state: &mut State, error: &io::Error) {
        tracing::warn!(%error, database = self.directory.name, "failed to commit to a SQLite file");
        for commit in state.pending.drain(..) {
            commit.is_durable.get_or_init(|| false);
        }
        state.has_hot_wal = true;
        state.epoch += 1;
    }

    /// Makes the file durable with all commits. The caller must hold `self.wal`, so that no other is appended.
    fn sync_database(&self) -> io::Result<()> {
        let last = self.state.lock().pending.back().cloned();
        last.map_or(Ok(()), |commit| self.wait_for(&commit))?;

        // A file that a flush has left incomplete still needs its WAL.
        if self.state.lock().has_hot_wal { Err(failed()) } else { self.file.sync_data() }
    }

    /// Runs until the WAL for which `is_current` holds has been closed.
    fn checkpoint_when_idle(&self, is_current: impl Fn(&Option<Wal>) -> bool) {
        loop {
            thread::sleep(RETENTION);
            let mut slot = self.wal.lock();
            if !is_current(&slot) {
                return;
            }

            let now = Instant::now();
            let state = self.state.lock();
            let is_busy = state.is_flushing
                || !state.pending.is_empty()
                || state.file_lock.is_reserved()
                || state.last_flush.is_some_and(|at| now < at + RETENTION);
            if !is_busy || state.turns.is_over(now) {
                drop(state);
                // After a failure, the next connection recovers the WAL.
                let _ = self.close_wal(&mut slot);
                return;
            }
        }
    }

    /// Leaves the database without a WAL, so that the rollback journal can be used.
    pub fn checkpoint(&self) -> io::Result<()> {
        self.close_wal(&mut self.wal.lock())?;
        if self.state.lock().has_hot_wal { Err(failed()) } else { Ok(()) }
    }

    fn close_wal(&self, slot: &mut Option<Wal>) -> io::Result<()> {
        let Some(_wal) = slot.take() else { return Ok(()) };
        let result = self.sync_database().and_then(|()| self.delete_wal());

        let mut state = self.state.lock();
        if let Err(error) = &result {
            self.fail(&mut state, error);
        }
        state.wal_file = None;
        state.turns.unlock(Instant::now());
        self.release_unused(&mut state);
        result
    }

    fn delete_wal(&self) -> io::Result<()> {
        self.directory.delete(WAL)?;
        self.directory.sync()
    }

    /// Replays and deletes a hot WAL, for the holder of the exclusive lock. The arguments are as for [`Self::append`].
    pub fn recover(&self, file: &File, quota: &DiskQuota) -> io::Result<()> {
        if let Some(wal) = self.open_hot_wal()? {
            // The WAL of an empty file is left from a database that was deleted.
            if file.metadata()?.len() > 0 {
                // The writer may have been killed before its sync.
                wal.sync_data()?;
                wal::replay(&wal, file, quota)?;
                file.sync_data()?;
            }
            self.delete_wal()?;
        }

        let mut state = self.state.lock();
        state.has_hot_wal = false;
        state.epoch += 1;
        Ok(())
    }

    /// Returns `None` if the WAL's writer was still running, and has deleted it by now.
    fn open_hot_wal(&self) -> io::Result<Option<File>> {
        let wal = match self.directory.open(WAL, OFlags::RDWR) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            wal => wal?,
        };
        file_lock::lock_wal(&wal)?;
        Ok((wal.metadata()?.nlink() > 0).then_some(wal))
    }
}
