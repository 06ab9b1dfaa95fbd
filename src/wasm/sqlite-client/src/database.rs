//! A process's shared state for one database, and snapshots of it.

use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use bytes::Bytes;
use component_base::Entropy;
use futures::FutureExt;
use parking_lot::Mutex;
use read_lease::{Holder, uptime};
use sqlite_proto::{Begin, Call, Head, PAGE_BYTES, Page, Read, Reply, TransactionId, page_count};
use tokio::{sync::Notify, time::timeout};

use crate::{
    Error, Transport,
    cache::{Cache, Version},
    rpc::{self, Rpc},
    tenure::Tenure,
};

/// A handle to a replicated database. Share it between all connections, so that they share its cache and round trips.
pub struct Database {
    pub(crate) rpc: Rpc,
    pub(crate) state: Mutex<State>,
    /// Held by the process's one write transaction.
    pub(crate) writer: Arc<tokio::sync::Mutex<()>>,
    /// The number of write transactions that wait to begin.
    pub(crate) waiters: AtomicUsize,
    /// Notified when the tenure may have another step.
    pub(crate) wake_committer: Notify,
    /// Notified when the tenure may let a transaction begin, or has ended.
    pub(crate) tenure_changed: Notify,
    /// Held during a sync.
    syncer: tokio::sync::Mutex<()>,
    /// The revocable read lease. It caches whether the page cache has the latest version.
    lease: Option<Arc<Holder<bool>>>,
}

pub(crate) struct State {
    pub cache: Cache,
    /// Set while the process requests or holds the write lock.
    pub tenure: Option<Tenure>,
    /// Until this [`uptime`], transactions do not share commits.
    pub ungrouped_until: Duration,
    /// The latest lock or commit.
    pub transaction: TransactionId,
    /// The [`uptime`] at which the short read lease expires.
    lease_expiry: Duration,
    /// The same for the exclusive one, which outlasts the process's own transactions.
    exclusive_lease_expiry: Duration,
    /// The number of syncs that have started.
    syncs_started: u64,
    /// The number of the latest successful one.
    last_sync: u64,
}

impl State {
    /// Starts a lock or a commit. The servers do not wait for the short leases from before it.
    pub fn next_transaction(&mut self) -> TransactionId {
        self.lease_expiry = Duration::ZERO;
        self.transaction.sequence += 1;
        self.transaction
    }

    pub fn begin(&self, transaction: TransactionId) -> Begin {
        Begin { transaction, cached_version: self.cache.version().id, ..Begin::default() }
    }

    /// Whether a short lease, or the write lock, guarantees that no client has seen a later version than the cached one.
    fn is_leased(&self) -> bool {
        let now = uptime();
        now < self.lease_expiry.max(self.exclusive_lease_expiry)
            || self.tenure.as_ref().is_some_and(|tenure| tenure.is_current(now))
    }

    /// Updates the cache from the response to a request that had the cache at `requested`.
    pub fn apply(&mut self, requested: u64, head: Head) {
        // Another response may have overtaken this one. Without that, only a restore lowers the version.
        let cached = self.cache.version().id;
        if head.version > cached || (head.version < cached && cached == requested) {
            self.cache.advance(head.version, head.size, head.changes.filter(|_| cached >= requested));
        }
    }
}

impl Database {
    /// Creates a handle to the database `name`, which has the form `APP/LABEL`. It does not connect yet.
    pub fn new(transport: Arc<Transport>, namespace: &str, name: &str, entropy: &dyn Entropy) -> Arc<Self> {
        Self::create(Rpc { transport, namespace: namespace.to_owned(), database: name.to_owned() }, None, entropy)
    }

    /// Like [`Self::new`], with revocable read leases. It is for long-lived processes, because a lease that is not released
    /// delays the next commit.
    pub fn leased(transport: Arc<Transport>, namespace: &str, name: &str, entropy: &dyn Entropy) -> Arc<Self> {
        let rpc = Rpc { transport, namespace: namespace.to_owned(), database: name.to_owned() };
        let lease_rpc = rpc.clone();
        Self::create(rpc, Some(Holder::new(move |call| lease_rpc.clone().lease(call).boxed())), entropy)
    }

    fn create(rpc: Rpc, lease: Option<Arc<Holder<bool>>>, entropy: &dyn Entropy) -> Arc<Self> {
        let mut client = [0; 8];
        entropy.fill(&mut client);
        let state = State {
            cache: Cache::new(),
            tenure: None,
            ungrouped_until: Duration::ZERO,
            transaction: TransactionId { client: u64::from_be_bytes(client), sequence: 0 },
            lease_expiry: Duration::ZERO,
            exclusive_lease_expiry: Duration::ZERO,
            syncs_started: 0,
            last_sync: 0,
        };

        Arc::new(Self {
            rpc,
            state: Mutex::new(state),
            writer: Arc::default(),
            waiters: AtomicUsize::new(0),
            wake_committer: Notify::new(),
            tenure_changed: Notify::new(),
            syncer: tokio::sync::Mutex::default(),
            lease,
        })
    }

    /// Ends the revocable read lease, if there is one.
    pub fn release_lease(&self) {
        if let Some(lease) = &self.lease {
            lease.release();
        }
    }

    /// Returns a version that includes every commit that was visible anywhere before the call.
    pub async fn snapshot(self: &Arc<Self>) -> Result<Snapshot, Error> {
        let Some(lease) = &self.lease else { return self.synced().await };
        let Err(miss) = lease.read(|is_current| is_current.then_some(())) else {
            return Ok(self.cached(&self.state.lock()));
        };

        let snapshot = self.synced().await?;
        lease.fill(miss, |is_current| *is_current = true);
        Ok(snapshot)
    }

    async fn synced(self: &Arc<Self>) -> Result<Snapshot, Error> {
        let arrival = self.state.lock().syncs_started;
        if let Some(snapshot) = self.synced_after(arrival) {
            return Ok(snapshot);
        }

        // Callers that arrive during a sync share the next one.
        let waiting = timeout(rpc::TIMEOUT, self.syncer.lock()).await;
        let _syncer = waiting.map_err(|_| Error::Unavailable(rpc::no_response()))?;
        match self.synced_after(arrival) {
            Some(snapshot) => Ok(snapshot),
            None => self.sync().await,
        }
    }

    /// Returns the cached version if a lease, or a sync that started after the one numbered `arrival`, has confirmed it.
    fn synced_after(self: &Arc<Self>, arrival: u64) -> Option<Snapshot> {
        let state = self.state.lock();
        (state.last_sync > arrival || state.is_leased()).then(|| self.cached(&state))
    }

    async fn sync(self: &Arc<Self>) -> Result<Snapshot, Error> {
        let sent_at = uptime();
        let (number, begin) = {
            let mut state = self.state.lock();
            state.syncs_started += 1;
            let begin = Begin {
                // A short lease would delay this process's own commit.
                wants_lease: state.tenure.is_none(),
                wants_exclusive_lease: self.lease.is_some(),
                ..state.begin(state.transaction)
            };
            (state.syncs_started, begin)
        };
        let Reply::Head(head) = self.rpc.call(Call::Sync(begin)).await? else { return Err(rpc::unexpected_reply()) };

        let mut state = self.state.lock();
        let expiry = sent_at + Duration::from_micros(head.lease_micros);
        if head.is_lease_exclusive {
            state.exclusive_lease_expiry = expiry;
        } else if state.transaction == begin.transaction {
            state.lease_expiry = expiry;
        }
        state.apply(begin.cached_version, head);
        state.last_sync = number;
        Ok(self.cached(&state))
    }

    pub(crate) fn cached(self: &Arc<Self>, state: &State) -> Snapshot {
        Snapshot { database: self.clone(), version: state.cache.version() }
    }
}

/// One version of a database file. It holds nothing on the servers.
#[derive(Clone)]
pub struct Snapshot {
    pub(crate) database: Arc<Database>,
    pub(crate) version: Version,
}

impl Snapshot {
    /// Returns the size of the file in bytes. It is 0 if the database does not exist.
    pub fn size(&self) -> u64 {
        self.version.size
    }

    /// Reads `count` pages from the servers, or fewer at the end of the file. This bypasses the cache.
    pub async fn read(&self, first: u32, count: u32) -> Result<Vec<Page>, Error> {
        let count = count.min(page_count(self.size()).saturating_sub(first));
        let is_complete = |pages: &[Page]| {
            pages.iter().map(|page| page.number).eq(first..first + count)
                && pages.iter().all(|page| page.data.len() == PAGE_BYTES)
        };

        match self.database.rpc.call(Call::Read(Read { version: self.version.id, first, count })).await? {
            Reply::Pages(list) if is_complete(&list.pages) => Ok(list.pages),
            _ => Err(rpc::unexpected_reply()),
        }
    }

    pub(crate) fn cached_page(&self, number: u32) -> Option<Bytes> {
        self.database.state.lock().cache.get(self.version, number)
    }

    pub(crate) fn cache(&self, pages: &[Page]) {
        self.database.state.lock().cache.fill(self.version, pages);
    }
}
