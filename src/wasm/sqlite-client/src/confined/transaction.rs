//! A database file and its rollback journal, as one connection sees them.
//!
//! A grouped connection keeps a transaction's journal and pages in memory, and [commits](super::group_commit) the pages to the WAL.
//! A transaction that is large, or changes the schema or shrinks the file, *spills* instead: the WAL is checkpointed, the journal
//! is written to its file, and SQLite's own protocol continues on the disk.

use std::{
    cell::{Cell, RefCell},
    ffi::c_int,
    fs::File,
    io::{self, IoSliceMut},
    os::unix::fs::FileExt,
    sync::Arc,
};

use disk_quota::{DiskQuota, Position, Purpose};
use rusqlite::ffi;
use rustix::{
    fs::OFlags,
    io::{ReadWriteFlags, preadv2},
};

use super::{
    CommitMode,
    directory::{DATABASE, Directory, JOURNAL, read_at},
    file_lock::Level,
    group_commit::{self, Commit, TRANSACTION_BYTES_MAX},
    journal::Journal,
    locks::{Reader, busy},
    shared::SharedFile,
    wal::Pages,
};
use crate::{file::SCHEMA_COOKIE, io_methods::CHANGE_COUNTER, nonblocking};

/// The offsets of fields in the database's header.
const PAGE_SIZE: usize = 16;
const PAGE_COUNT: usize = 28;
const HEADER_BYTES: usize = 100;

/// The current transaction of a connection. Only the thread that uses the connection accesses it.
pub struct Transaction {
    pub shared: Arc<SharedFile>,
    directory: Arc<Directory>,
    file: Arc<File>,
    pub is_writable: bool,
    quota: Arc<DiskQuota>,
    mode: CommitMode,

    level: Cell<Level>,
    is_reserved: Cell<bool>,
    reader: Cell<Reader>,
    /// The file's [epoch](super::shared::State::epoch) when the lock was taken, and when SQLite last validated its cache.
    epoch: Cell<u64>,
    cache_epoch: Cell<u64>,
    /// The file's size when the lock was taken.
    size: Cell<u64>,
    /// The latest commit that the connection has made or seen, unless that is known to be durable.
    dependency: RefCell<Option<Arc<Commit>>>,

    is_spilled: Cell<bool>,
    pages: RefCell<Pages>,
    journal: RefCell<Option<Journal>>,
}

impl Transaction {
    pub fn open(directory: Directory, quota: Arc<DiskQuota>, mode: CommitMode) -> io::Result<Self> {
        let (file, is_writable) = directory.open_database(&quota)?;
        let directory = Arc::new(directory);
        let file = Arc::new(file);
        Ok(Self {
            shared: SharedFile::get(&directory, &file)?,
            directory,
            file,
            is_writable,
            quota,
            mode,
            level: Cell::default(),
            is_reserved: Cell::default(),
            reader: Cell::new(Reader::Blocking),
            epoch: Cell::default(),
            cache_epoch: Cell::default(),
            size: Cell::default(),
            dependency: RefCell::default(),
            is_spilled: Cell::default(),
            pages: RefCell::default(),
            journal: RefCell::default(),
        })
    }

    pub fn wait_for_dependency(&self) -> io::Result<()> {
        // An open transaction keeps it, so that it also fails when it continues.
        let is_open = self.level.get() > Level::Unlocked;
        let dependency = if is_open { self.dependency.borrow().clone() } else { self.dependency.take() };
        dependency.map_or(Ok(()), |commit| self.shared.wait_for(&commit))
    }

    pub fn has_moved(&self) -> bool {
        !self.directory.stat(DATABASE).is_some_and(|stat| self.shared.is_same_file(&stat))
    }

    pub fn lock(&self, level: c_int) -> io::Result<()> {
        match level {
            ffi::SQLITE_LOCK_SHARED if self.level.get() == Level::Unlocked => self.begin().inspect_err(|_| self.end()),
            ffi::SQLITE_LOCK_SHARED => Ok(()),
            _ if self.reader.get() == Reader::Inline => Err(busy()),
            ffi::SQLITE_LOCK_RESERVED => {
                self.shared.lock_reserved()?;
                self.is_reserved.set(true);
                Ok(())
            }
            _ => self.lock_exclusive(),
        }
    }

    fn lock_exclusive(&self) -> io::Result<()> {
        let mut level = self.level.get();
        let result = self.shared.lock_exclusive(&mut level);
        self.level.set(level);
        result
    }

    fn begin(&self) -> io::Result<()> {
        let reader = if nonblocking::is_enabled() { Reader::Inline } else { Reader::Blocking };
        let mut state = self.shared.state.lock();
        self.shared.lock_shared(&mut state, reader, self.mode)?;
        self.level.set(Level::Shared);
        self.reader.set(reader);

        if state.has_hot_wal {
            drop(state);
            self.lock(ffi::SQLITE_LOCK_EXCLUSIVE)?;
            self.shared.recover(&self.file, &self.quota)?;
            self.end_write()?;
            state = self.shared.state.lock();
        }
        self.epoch.set(state.epoch);
        self.size.set(state.stamp.size);

        let latest = state.pending.back().filter(|_| reader == Reader::Blocking).cloned();
        drop(state);
        match (latest, self.mode) {
            (None, _) => Ok(()),
            (Some(commit), CommitMode::Journal) => self.shared.wait_for(&commit),
            (Some(commit), CommitMode::Grouped) => {
                self.dependency.replace(Some(commit));
                Ok(())
            }
        }
    }

    /// Returns to SHARED. Any pages that remain are from a rollback.
    pub fn end_write(&self) -> io::Result<()> {
        self.pages.take();
        self.is_spilled.set(false);

        let level = self.level.get();
        if level <= Level::Shared && !self.is_reserved.get() {
            return Ok(());
        }
        self.level.set(Level::Shared);
        self.shared.unlock_writer(level, self.is_reserved.take())
    }

    /// Releases all locks.
    pub fn end(&self) {
        if let Err(error) = self.end_write() {
            tracing::warn!(%error, "failed to unlock a SQLite file");
        }
        if self.level.take() == Level::Shared {
            self.shared.unlock_shared(self.reader.get());
        }
    }

    pub fn size(&self) -> io::Result<u64> {
        if self.reader.get() == Reader::Inline {
            return Ok(self.size.get());
        }
        let buffered = self.pages.borrow().last_key_value().map_or(0, |(offset, page)| offset + page.len() as u64);
        Ok(self.file.metadata()?.len().max(buffered))
    }

    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        let is_change_counter = (offset, buffer.len()) == CHANGE_COUNTER;
        // Two versions can have the same change counter if they are from different epochs. No header has this value.
        if is_change_counter && self.cache_epoch.replace(self.epoch.get()) != self.epoch.get() {
            buffer.fill(u8::MAX);
            return Ok(true);
        }

        match self.reader.get() {
            // Every transaction reads the change counter, so the kernel has it cached.
            Reader::Inline if is_change_counter => read_at(&self.file, offset, buffer),
            Reader::Inline => self.read_cached(offset, buffer),
            Reader::Blocking => {
                let is_complete = group_commit::read_from(&self.pages.borrow(), offset, buffer)
                    || self.shared.read_pending(offset, buffer)
                    || read_at(&self.file, offset, buffer)?;
                // The pages of a failed commit are no longer pending.
                self.check_dependency()?;
                Ok(is_complete)
            }
        }
    }

    /// Reads from the kernel's page cache, which is much cheaper than moving a statement to a blocking thread.
    fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        let length = buffer.len();
        let mut read = || preadv2(&self.file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT);
        // A miss can appear as a short read, which SQLite would accept as a page of zeros.
        let is_cached = nonblocking::charge_read(length) && read() == Ok(length);
        if is_cached { Ok(true) } else { Err(io::Error::other("the page is not cached")) }
    }

    fn check_dependency(&self) -> io::Result<()> {
        let has_failed = self.dependency.borrow().as_ref().is_some_and(|commit| commit.has_failed());
        if has_failed { Err(group_commit::failed()) } else { Ok(()) }
    }

    pub fn write(&self, offset: u64, page: &[u8]) -> io::Result<()> {
        if !self.is_spilled.get() && self.may_buffer(offset, page)? {
            self.pages.borrow_mut().insert(offset, page.to_vec());
            return Ok(());
        }
        self.spill()?;
        self.write_to_file(offset, page)
    }

    fn may_buffer(&self, offset: u64, page: &[u8]) -> io::Result<bool> {
        let buffered = (self.pages.borrow().len() + 1) * page.len();
        if self.mode == CommitMode::Journal || buffered as u64 > TRANSACTION_BYTES_MAX {
            return Ok(false);
        }
        if offset > 0 {
            return Ok(true);
        }

        // Every commit writes the header. SQLite discards a changed schema only if it sees the commit fail.
        let mut old = [0; HEADER_BYTES];
        let is_same =
            |old: &[u8], offset: usize, length| old.get(offset..offset + length) == page.get(offset..offset + length);
        Ok(self.read(0, &mut old)?
            && is_same(&old, PAGE_SIZE, 2)
            && is_same(&old, SCHEMA_COOKIE, 4)
            && old.get(PAGE_COUNT..PAGE_COUNT + 4) <= page.get(PAGE_COUNT..PAGE_COUNT + 4))
    }

    fn write_to_file(&self, offset: u64, page: &[u8]) -> io::Result<()> {
        let _reservation = self.quota.reserve_write(&self.file, Position::At(offset), page.len(), Purpose::Database)?;
        self.file.write_all_at(page, offset)
    }

    /// A buffered transaction truncates only in a rollback, or to remove unused pages.
    pub fn truncate(&self, size: u64) -> io::Result<()> {
        if self.is_spilled.get() { self.file.set_len(size) } else { Ok(()) }
    }

    pub fn sync(&self) -> io::Result<()> {
        if self.is_spilled.get() { self.file.sync_data() } else { Ok(()) }
    }

    pub fn commit(&self) -> io::Result<()> {
        let pages = self.pages.take();
        if !pages.is_empty() {
            self.check_dependency()?;
            self.dependency.replace(Some(self.shared.append(pages, &self.file, &self.quota)?));
        }
        Ok(())
    }

    /// Moves the transaction to the disk. SQLite may continue after a failure, so the next call does too.
    fn spill(&self) -> io::Result<()> {
        if !self.is_spilled.get() {
            self.shared.checkpoint()?;
            self.check_dependency()?;
            if let Some(journal @ Journal::Memory(_)) = &mut *self.journal.borrow_mut() {
                journal.move_to(self.create_journal()?, &self.quota)?;
            }
            self.is_spilled.set(true);
        }

        let mut pages = self.pages.borrow_mut();
        while let Some(page) = pages.first_entry() {
            self.write_to_file(*page.key(), page.get())?;
            page.remove();
        }
        Ok(())
    }

    fn create_journal(&self) -> io::Result<File> {
        self.shared.state.lock().may_have_journal = true;
        self.directory.create_log(JOURNAL, &self.file)
    }

    pub fn has_journal(&self) -> bool {
        let may_have_journal = self.shared.state.lock().may_have_journal;
        may_have_journal && self.directory.has(JOURNAL)
    }

    /// Opens the journal with SQLite's `flags`: a new one for a transaction, or an existing one to inspect it or roll it back.
    pub fn open_journal(&self, flags: c_int) -> io::Result<()> {
        let journal = if self.reader.get() == Reader::Inline {
            return Err(io::Error::other("the journal needs a blocking thread"));
        } else if flags & ffi::SQLITE_OPEN_READONLY != 0 {
            Journal::File(self.directory.open(JOURNAL, OFlags::RDONLY)?)
        } else if flags & ffi::SQLITE_OPEN_CREATE == 0 {
            self.spill()?;
            Journal::File(self.directory.open(JOURNAL, OFlags::RDWR)?)
        } else if self.mode == CommitMode::Journal || self.is_spilled.get() {
            self.spill()?;
            Journal::File(self.create_journal()?)
        } else {
            Journal::Memory(Vec::new())
        };
        self.journal.replace(Some(journal));
        Ok(())
    }

    pub fn close_journal(&self) {
        self.journal.take();
    }

    /// This commits or ends the rollback of a spilled transaction, so it is durable whatever `PRAGMA synchronous` says.
    pub fn delete_journal(&self) -> io::Result<()> {
        // A buffered transaction has no file. Any other that SQLite deletes outside a spill does not need a rollback.
        if self.is_spilled.get() || self.has_journal() {
            self.directory.delete(JOURNAL)?;
            self.directory.sync()?;
        }
        Ok(())
    }

    pub fn write_journal(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset + data.len() as u64 > TRANSACTION_BYTES_MAX {
            self.spill()?;
        }
        self.with_journal(|journal| journal.write(offset, data, &self.quota))
    }

    pub fn with_journal<T>(&self, operation: impl FnOnce(&mut Journal) -> io::Result<T>) -> io::Result<T> {
        self.journal.borrow_mut().as_mut().map_or_else(|| Err(io::Error::other("the journal is closed")), operation)
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.end();
    }
}
