//! A transaction's turn with the write lock of a database, and its commit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use read_lease::uptime;
use sqlite_proto::{Call, Changes, LockTerms, PART_PAGES_MAX, Page, Reply, Retained, Write};
use tokio::{sync::OwnedMutexGuard, time::timeout};

use crate::{
    Database, Error, Snapshot,
    cache::Version,
    committer::Committer,
    rpc,
    tenure::{Tenure, View},
};

/// The right to run a write transaction. The cluster's lock is renewed in the background until a commit or a drop releases it.
pub struct WriteLock {
    snapshot: Snapshot,
    pub(crate) view: View,
    /// Whether the commit may join a group.
    is_grouped: bool,
    _local: OwnedMutexGuard<()>,
}

/// Counts a transaction that has not begun yet.
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Database {
    /// Waits up to `limit` for the write lock, behind the other writers of this process and of other nodes.
    pub async fn lock(self: &Arc<Self>, limit: Duration) -> Result<WriteLock, Error> {
        timeout(limit, self.wait_for_lock(false)).await.unwrap_or(Err(Error::LockTimeout))
    }

    /// Like [`Self::lock`], for a [`Connection`](crate::Connection) whose caller awaits its [`Receipt`](crate::Receipt). The transaction may see,
    /// and share its commit with, others of this process that are not durable yet.
    pub async fn lock_grouped(self: &Arc<Self>, limit: Duration) -> Result<WriteLock, Error> {
        timeout(limit, self.wait_for_lock(true)).await.unwrap_or(Err(Error::LockTimeout))
    }

    async fn wait_for_lock(self: &Arc<Self>, is_grouped: bool) -> Result<WriteLock, Error> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        let _waiter = Waiter(&self.waiters);
        let local = self.writer.clone().lock_owned().await;
        self.release_lease();

        loop {
            let changed = self.tenure_changed.notified();
            {
                let mut state = self.state.lock();
                let Some(tenure) = &mut state.tenure else { break };
                if !is_grouped {
                    tenure.close();
                }
                if tenure.begin(uptime()) {
                    let snapshot = Snapshot { database: self.clone(), version: tenure.base() };
                    return Ok(WriteLock { snapshot, view: tenure.view(), is_grouped, _local: local });
                }
            }
            self.wake_committer.notify_one();
            changed.await;
        }
        self.start_tenure(local, is_grouped).await
    }

    async fn start_tenure(self: &Arc<Self>, local: OwnedMutexGuard<()>, is_grouped: bool) -> Result<WriteLock, Error> {
        let (begin, snapshot) = {
            let mut state = self.state.lock();
            let transaction = state.next_transaction();
            state.tenure = Some(Tenure::new(transaction));
            (state.begin(transaction), self.cached(&state))
        };

        // Both exist before the call, so that a cancellation releases the lock.
        let mut lock = WriteLock { view: View::of(snapshot.version), snapshot, is_grouped, _local: local };
        tokio::spawn(Committer(self.clone()).run());
        let sent_at = uptime();
        let Reply::Head(head) = self.rpc.call(Call::Lock(begin)).await? else { return Err(rpc::unexpected_reply()) };

        let now = uptime();
        let mut state = self.state.lock();
        let terms = head.lock.filter(|_| is_grouped && now >= state.ungrouped_until);
        state.apply(begin.cached_version, head);
        lock.snapshot = self.cached(&state);
        lock.view = View::of(lock.snapshot.version);
        lock.is_grouped = terms.is_some();

        if let Some(tenure) = &mut state.tenure {
            tenure.grant(lock.snapshot.version, terms, sent_at, now);
            self.wake_committer.notify_one();
        }
        Ok(lock)
    }

    /// Sends the last part of a commit, and updates the cache. Returns the new version, and the terms if the lock is kept.
    pub(crate) async fn commit(&self, write: Write) -> Result<(Version, Option<LockTerms>), Error> {
        let (id, terms) = match self.rpc.call(Call::Commit(write.clone())).await? {
            Reply::Committed(version) => (version, None),
            Reply::Retained(Retained { version, terms }) => (version, Some(terms)),
            Reply::Conflict(()) => return Err(Error::Conflict),
            _ => return Err(Error::UnknownOutcome(rpc::unexpected_reply().into())),
        };

        let numbers = write.pages.iter().map(|page| page.number).collect();
        let changes = (write.part == 0).then_some(Changes { numbers, pages: write.pages });
        let cache = &mut self.state.lock().cache;
        // Otherwise a reader has already brought the cache to this version or a later one.
        if cache.version().id == write.base_version {
            cache.advance(id, write.size, changes);
        }

        // No page of a later cache is known to belong to this version.
        let generation = if cache.version().id == id { cache.version().generation } else { 0 };
        Ok((Version { id, size: write.size, generation }, terms))
    }
}

impl WriteLock {
    /// Returns the version that the lock was granted at, or that its latest commit created.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Starts a commit that leaves the file with `size` bytes. A size of 0 deletes the database. The lock must be from
    /// [`Database::lock`].
    pub fn begin_commit(&mut self, size: u64) -> Commit<'_> {
        self.with_tenure(Tenure::close);
        let transaction = self.snapshot.database.state.lock().next_transaction();
        let write = Write { transaction, base_version: self.snapshot.version.id, size, ..Write::default() };
        Commit { lock: self, write }
    }

    /// Returns a page that an earlier transaction has written, and that the snapshot may lack.
    pub(crate) fn deferred_page(&self, number: u32) -> Option<Bytes> {
        self.view.groups.iter().find_map(|pages| pages.get(&number)).cloned()
    }

    /// Moves the snapshot past the groups that have been committed meanwhile. The cache and the servers keep only that version.
    pub(crate) fn refresh(&mut self) {
        if !self.view.groups.is_empty()
            && let Some(base) = self.with_tenure(|tenure| tenure.base())
        {
            self.snapshot.version = base;
        }
    }

    /// Whether a commit of this many pages can join a group.
    pub(crate) fn may_defer(&self, pages: usize) -> bool {
        self.is_grouped && self.with_tenure(|tenure| tenure.has_room(pages)) == Some(true)
    }

    /// Adds the transaction to a group.
    pub(crate) fn defer(&mut self, pages: impl Iterator<Item = Page>, size: u64) -> Result<(), Error> {
        let mut state = self.snapshot.database.state.lock();
        let sequence = state.next_transaction().sequence;
        let tenure = state.tenure.as_mut().ok_or(Error::Conflict)?;
        tenure.defer(&mut self.view, pages, size, sequence)?;
        self.snapshot.version = tenure.base();
        Ok(())
    }

    /// Waits until the snapshot has all earlier transactions, after which [`Self::begin_commit`] can follow.
    pub(crate) async fn drain(&mut self) -> Result<(), Error> {
        let Some(receipt) = self.view.receipt.clone() else { return Ok(()) };
        self.with_tenure(Tenure::close);
        self.snapshot.database.wake_committer.notify_one();

        receipt.wait().await?;
        self.snapshot.version = self.with_tenure(|tenure| tenure.base()).ok_or(Error::Conflict)?;
        Ok(())
    }

    /// Returns `None` if the committer's runtime has shut down.
    fn with_tenure<T>(&self, use_tenure: impl FnOnce(&mut Tenure) -> T) -> Option<T> {
        self.snapshot.database.state.lock().tenure.as_mut().map(use_tenure)
    }
}

impl Drop for WriteLock {
    fn drop(&mut self) {
        if self.with_tenure(|tenure| tenure.end(uptime())) == Some(true) {
            self.snapshot.database.wake_committer.notify_one();
        }
    }
}

/// A commit whose pages are being sent. It has no effect unless it is finished.
pub struct Commit<'a> {
    lock: &'a mut WriteLock,
    /// The next part.
    write: Write,
}

impl Commit<'_> {
    /// Adds a changed page. Pages must ascend, and include all by which the file grows.
    pub async fn write(&mut self, page: Page) -> Result<(), Error> {
        if self.write.pages.len() == PART_PAGES_MAX as usize {
            let part = Write { pages: std::mem::take(&mut self.write.pages), ..self.write };
            match self.lock.snapshot.database.rpc.call(Call::Stage(part)).await? {
                Reply::Done(()) => self.write.part += 1,
                Reply::Conflict(()) => return Err(Error::Conflict),
                _ => return Err(rpc::unexpected_reply()),
            }
        }

        self.write.pages.push(page);
        Ok(())
    }

    /// Returns once a majority of the servers has the transaction on disk.
    pub async fn finish(self) -> Result<(), Error> {
        let Self { lock, write } = self;
        let (version, _) = lock.snapshot.database.commit(write).await?;

        lock.with_tenure(Tenure::release);
        lock.snapshot.version = version;
        lock.view = View::of(version);
        // The tenure's base is now behind.
        lock.is_grouped = false;
        Ok(())
    }
}
