//! The MVCC keyspace.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `revisions` | revision, sub-revision | the key-value with all its fields (values are stored only here) |
//! | `index` | key, revision (newest first) | the sub-revision and the key-value's metadata |
//! | `leases` | lease ID; lease ID and key | the lease; empty |
//! | `state` | a name | current, compacted and reclaimed revision, last lease ID, checksums, alarms |
//! | `generation` | `current` | the active generation of these families; snapshots are installed into the other |
//!
//! A read finds the version of each key in `index` and fetches values from `revisions`; a watch that starts in the past
//! scans `revisions`. Both are bounded by a revision, so that concurrent writes do not disturb them. There is one writer
//! at a time: the [`Session`].

mod checksums;
mod compaction;
mod digest;
mod dump;
mod filter;
mod history;
mod install;
mod layout;
mod leases;
mod scrub;
mod session;
mod snapshot;
mod view;

#[cfg(test)]
mod integrity_test;
#[cfg(test)]
mod memory_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::{
    checksums::{Checksums, ReclaimTotals},
    filter::BloomFilter,
    layout::{Families, GENERATIONS, state},
    session::{BranchCursor, Branches},
    view::View,
};
pub use self::{
    digest::Digest,
    dump::{Dump, DumpEntry, Size},
    scrub::{ChecksumMismatch, ScrubStats},
    session::Session,
    snapshot::{PinnedSnapshot, SnapshotError, verify_snapshot},
};
use crate::{
    Alarm, Alarms, Command, Database, Lease, Op, OpResponse, RangeRequest, RangeResponse, StoreError, Txn, TxnResponse,
    WatchRequest, WatchStream, watch::Hub,
};

/// The column families of the keyspace.
pub(crate) fn column_families() -> impl Iterator<Item = &'static str> {
    GENERATIONS.iter().flat_map(Families::all).chain([layout::GENERATION])
}

/// The revision of an empty keyspace, as in etcd.
const FIRST_REVISION: u64 = 1;

/// A shared handle to the MVCC keyspace.
#[derive(Debug, Clone)]
pub struct Keyspace {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    database: Database,
    /// Index of the active generation of column families.
    generation: AtomicUsize,
    /// The newest revision visible to readers. Updated after the write that created it.
    revision: AtomicU64,
    /// The compacted revision. Updated before any version that it makes obsolete is deleted.
    compacted: watch::Sender<u64>,
    alarms: watch::Sender<Alarms>,
    /// See [`Keyspace::set_disk_alarms`].
    disk_alarms: watch::Sender<Alarms>,
    checksums: Mutex<Checksums>,
    reclaimed: Mutex<ReclaimTotals>,
    /// Approximate size in bytes of the versions on disk.
    bytes: watch::Sender<u64>,
    /// Whether the inactive generation may still contain data.
    inactive_dirty: AtomicBool,
    /// The write lock, held by the current session. It guards the Bloom filter, which only sessions use.
    write_lock: Mutex<BloomFilter>,
    /// Serializes reclaiming and snapshot installation.
    reclaim_lock: Mutex<()>,
    hub: Arc<Hub>,
}

impl Keyspace {
    /// Opens the keyspace in `database`. If an older version wrote it, scans it once to compute the checksums.
    ///
    /// # Errors
    /// Fails if the state records cannot be read.
    pub fn open(database: Database) -> Result<Self, StoreError> {
        let recorded = install::active_generation(&database)?;
        let generation = usize::from(recorded.unwrap_or(0));
        let view = View::with_families(&database, &GENERATIONS[generation]);
        let StoredState { revision, compacted, alarms, checksums, reclaimed } = StoredState::read(&view)?;
        // An older version either has no checksums, or has stale ones that came with a snapshot from a newer peer.
        let (checksums, reclaimed, recomputed) = match checksums {
            Some(checksums) if recorded.is_some() => (checksums, reclaimed, false),
            _ => (Checksums::compute(&view)?, ReclaimTotals::default(), true),
        };
        let filter = BloomFilter::build(&view)?;
        drop(view);

        let inner = Inner {
            database,
            generation: AtomicUsize::new(generation),
            revision: AtomicU64::new(revision),
            compacted: watch::Sender::new(compacted),
            alarms: watch::Sender::new(alarms),
            disk_alarms: watch::Sender::default(),
            checksums: Mutex::new(checksums),
            reclaimed: Mutex::new(reclaimed),
            bytes: watch::Sender::new(checksums.bytes.saturating_sub(reclaimed.bytes)),
            inactive_dirty: AtomicBool::new(true),
            write_lock: Mutex::new(filter),
            reclaim_lock: Mutex::new(()),
            hub: Arc::new(Hub::new(revision)),
        };
        let keyspace = Self { inner: Arc::new(inner) };
        if recomputed {
            keyspace.persist_checksums(checksums)?;
        }

        install::clear_staging_dir(&keyspace.inner.database)?;
        Ok(keyspace)
    }

    /// Returns the underlying database.
    pub fn database(&self) -> &Database {
        &self.inner.database
    }

    /// Returns the current revision.
    pub fn revision(&self) -> u64 {
        self.inner.revision.load(Ordering::Acquire)
    }

    /// Returns the compacted revision: the oldest one that is still readable.
    pub fn compacted_revision(&self) -> u64 {
        *self.inner.compacted.borrow()
    }

    /// Returns the last revision published to watches. A watch that has drained its stream has seen everything up to
    /// it.
    pub fn published_revision(&self) -> u64 {
        self.inner.hub.published_revision()
    }

    /// Returns the active alarms: the replicated ones and those for full disks.
    pub fn alarms(&self) -> Alarms {
        &self.replicated_alarms() | &*self.inner.disk_alarms.borrow()
    }

    /// Returns the alarms that commands have raised.
    pub fn replicated_alarms(&self) -> Alarms {
        self.inner.alarms.borrow().clone()
    }

    /// Sets the `NOSPACE` alarms of members with a full disk. They are not replicated, so they never affect how a
    /// command is applied: the caller enforces them before it proposes one.
    pub fn set_disk_alarms(&self, alarms: Alarms) {
        self.inner.disk_alarms.send_if_modified(|current| std::mem::replace(current, alarms) != *current);
    }

    /// Subscribes to changes of the alarms for full disks.
    pub fn disk_alarm_changes(&self) -> watch::Receiver<Alarms> {
        self.inner.disk_alarms.subscribe()
    }

    /// Subscribes to changes of the replicated alarms.
    pub fn alarm_changes(&self) -> watch::Receiver<Alarms> {
        self.inner.alarms.subscribe()
    }

    /// Whether `alarm` is raised.
    pub fn is_alarmed(&self, alarm: Alarm) -> bool {
        self.inner.alarms.borrow().contains(&alarm)
    }

    /// Checks whether an active alarm blocks `command`. Checking before proposing keeps such commands out of the Raft
    /// log.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`] or [`StoreError::ClusterCorrupt`].
    pub fn check_alarms(&self, command: &Command) -> Result<(), StoreError> {
        let rejection = crate::alarm::rejection(&self.inner.alarms.borrow(), command);
        rejection.map_or(Ok(()), |rejection| Err(rejection.into()))
    }

    /// Subscribes to the approximate uncompressed size, in bytes, of all versions that have not been reclaimed.
    pub fn size_changes(&self) -> watch::Receiver<u64> {
        self.inner.bytes.subscribe()
    }

    /// Subscribes to the compacted revision. After each change there are versions to [`reclaim`](Keyspace::reclaim).
    pub fn compactions(&self) -> watch::Receiver<u64> {
        self.inner.compacted.subscribe()
    }

    /// Reads a range.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or on an I/O error.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.range_up_to(request, u64::MAX)
    }

    /// Like [`Self::range`], but stops once it has counted `count_max` keys.
    ///
    /// # Errors
    /// The same.
    pub fn range_up_to(&self, request: &RangeRequest, count_max: u64) -> Result<RangeResponse, StoreError> {
        loop {
            let revision = self.revision();
            let requested = request.revision.unwrap_or(revision);
            if requested > revision {
                return Err(StoreError::FutureRevision { requested, current: revision });
            }

            // Versions are deleted only after `compacted` has advanced. If it has not advanced once the view is taken,
            // the view contains them all.
            let view = View::new(self);
            let compacted = self.compacted_revision();
            if requested >= compacted {
                return view.range_up_to(request, requested, count_max);
            }
            if request.revision.is_some() {
                return Err(StoreError::Compacted { requested, compacted });
            }
        }
    }

    /// Runs a read-only transaction without taking the write lock.
    ///
    /// # Errors
    /// Fails if the transaction would write, or on an I/O error.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnResponse, StoreError> {
        loop {
            let revision = self.revision();
            let view = View::new(self);
            if revision < self.compacted_revision() {
                continue;
            }
            let reader = ReadTxn { view, revision, compacted: self.compacted_revision() };
            let mut branches = Branches::default();
            branches.evaluate(txn, &mut |compare| match compare.range() {
                None => Ok(compare.holds(reader.view.get(compare.key(), revision)?.as_ref())),
                Some(range) => Ok(compare.holds_for_all(&reader.view.range(&RangeRequest::new(range), revision)?.kvs)),
            })?;
            return reader.run(txn, &mut branches.walk());
        }
    }

    /// Watches a range; see [`Store::watch`](crate::Store::watch).
    ///
    /// # Errors
    /// Fails if the start revision is compacted.
    pub fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        crate::watch::stream(self.clone(), request)
    }

    /// Starts a write session. Blocks until the previous one has ended.
    pub fn session(&self) -> Session<'_> {
        Session::new(self)
    }

    /// Looks up a lease by ID.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>, StoreError> {
        leases::get(&View::new(self), id)
    }

    /// Returns the keys attached to a lease, in order.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>, StoreError> {
        Ok(leases::keys(&View::new(self), id)?.into_iter().collect())
    }

    /// Returns all leases, ordered by ID.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn leases(&self) -> Result<Vec<Lease>, StoreError> {
        leases::all(&View::new(self))
    }

    /// Ends all watches. Call this when no more writes will follow.
    pub fn close(&self) {
        self.inner.hub.close();
    }

    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.inner.hub
    }

    /// Returns the column families of the active generation.
    fn families(&self) -> &'static Families {
        &GENERATIONS[self.inner.generation.load(Ordering::Acquire)]
    }

    fn publish_size(&self) {
        let bytes = self.inner.checksums.lock().bytes.saturating_sub(self.inner.reclaimed.lock().bytes);
        self.inner.bytes.send_if_modified(|last| std::mem::replace(last, bytes) != bytes);
    }

    /// Persists freshly computed checksums, along with the generation record that marks them as maintained.
    fn persist_checksums(&self, checksums: Checksums) -> Result<(), StoreError> {
        let database = &self.inner.database;
        let reclaimed = ReclaimTotals::default();
        let generation = self.inner.generation.load(Ordering::Acquire);
        let family = database.family(GENERATIONS[generation].state);
        let mut batch = rocksdb::WriteBatch::default();
        let number = u8::try_from(generation).expect("there are two generations");
        batch.put_cf(database.family(layout::GENERATION), layout::CURRENT, [number]);
        batch.put_cf(family, state::CHECKSUMS, checksums.encode());
        batch.put_cf(family, state::RECLAIM_TOTALS, reclaimed.encode());
        database.write_synced(batch)?;
        *self.inner.checksums.lock() = checksums;
        *self.inner.reclaimed.lock() = reclaimed;
        self.publish_size();
        Ok(())
    }
}

/// The content of the `state` column family.
struct StoredState {
    revision: u64,
    compacted: u64,
    alarms: Alarms,
    /// `None` if an older version wrote the database.
    checksums: Option<Checksums>,
    reclaimed: ReclaimTotals,
}

impl StoredState {
    fn read(view: &View<'_>) -> Result<Self, StoreError> {
        let alarms = view.state(state::ALARMS)?.map(|bytes| crate::alarm::decode(&bytes)).transpose();
        Ok(Self {
            revision: view.number(state::REVISION)?.unwrap_or(FIRST_REVISION),
            compacted: view.number(state::COMPACTED)?.unwrap_or(0),
            alarms: alarms.map_err(|error| view.corrupt_state(state::ALARMS, &error))?.unwrap_or_default(),
            checksums: Checksums::read(view)?,
            reclaimed: ReclaimTotals::read(view)?,
        })
    }
}

/// Executes a read-only transaction.
struct ReadTxn<'a> {
    view: View<'a>,
    revision: u64,
    compacted: u64,
}

impl ReadTxn<'_> {
    fn run(&self, txn: &Txn, branches: &mut BranchCursor<'_>) -> Result<TxnResponse, StoreError> {
        let succeeded = branches.next();
        let mut responses = Vec::new();
        for op in txn.branch(succeeded) {
            responses.push(match op {
                Op::Range(request) => OpResponse::Range(self.range(request)?),
                Op::Txn(inner) => OpResponse::Txn(self.run(inner, branches)?),
                Op::Put { .. } | Op::Update { .. } | Op::DeleteRange { .. } => {
                    return Err(StoreError::Invalid("write in a read-only transaction".to_owned()));
                }
            });
        }
        Ok(TxnResponse { succeeded, revision: self.revision, responses })
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        let current = self.revision;
        let compacted = self.compacted;
        match request.revision {
            Some(requested) if requested > current => Err(StoreError::FutureRevision { requested, current }),
            Some(requested) if requested < compacted => Err(StoreError::Compacted { requested, compacted }),
            requested => self.view.range(request, requested.unwrap_or(current)),
        }
    }
}
