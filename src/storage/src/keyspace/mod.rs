//! The keyspace: versions of keys by revision.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `revisions` | revision, number within it | what changed: the key with all its fields (values are stored once, here) |
//! | `index` | key, revision (newest first) | where the version is, and its fields without the value |
//! | `leases` | lease; lease and key | the lease; nothing |
//! | `state` | a name | revision, compacted and reclaimed revision, number of the last lease, sums, alarms |
//! | `generation` | `current` | which generation of these families is used: a snapshot from another server goes into the other |
//!
//! A read finds the version of each key in `index` and fetches values from `revisions`; a watch that starts in the past
//! scans `revisions`. Both are bounded by a revision, so that concurrent writes do not disturb them. There is one writer
//! at a time: the [`Session`].

mod compaction;
mod digest;
mod dump;
mod filter;
mod history;
#[path = "snapshot.rs"]
mod image;
mod install;
mod layout;
mod leases;
mod scrub;
mod session;
#[path = "checksums.rs"]
mod sums;
mod view;

#[cfg(test)]
#[path = "integrity_test.rs"]
mod guard_test;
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

pub use self::{
    digest::Digest,
    dump::{Dump, Recorded, Size},
    image::{ImageError, PinnedImage, verify_image},
    scrub::{Damage, Scrubbed},
    session::Session,
};
use self::{
    filter::Filter,
    layout::{Families, GENERATIONS, state},
    session::{Branches, Walk},
    sums::{Reclaimed, Sums},
    view::View,
};
use crate::{
    Alarm, Alarms, Command, Database, Lease, Op, OpResponse, RangeRequest, RangeResponse, StoreError, Txn, TxnResponse,
    WatchRequest, WatchStream, watch::Hub,
};

/// The column families of the keyspace.
pub(crate) fn column_families() -> impl Iterator<Item = &'static str> {
    GENERATIONS.iter().flat_map(Families::all).chain([layout::GENERATION])
}

/// The revision of a keyspace that was never written, as in etcd.
const FIRST_REVISION: u64 = 1;

/// The keyspace; clones share it.
#[derive(Debug, Clone)]
pub struct Keyspace {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    database: Database,
    /// Which generation of the column families is used.
    generation: AtomicUsize,
    /// What readers may see: set after the write that made it.
    revision: AtomicU64,
    /// Set before anything it allows is deleted.
    compacted: watch::Sender<u64>,
    alarms: watch::Sender<Alarms>,
    sums: Mutex<Sums>,
    reclaimed: Mutex<Reclaimed>,
    /// About how many bytes the versions on the disk take.
    bytes: watch::Sender<u64>,
    /// Whether the other generation may hold what is not needed any more.
    replaced: AtomicBool,
    /// There is one session at a time. It alone asks which keys there may be.
    writing: Mutex<Filter>,
    /// There is one reclaimer at a time.
    reclaiming: Mutex<()>,
    hub: Arc<Hub>,
}

impl Keyspace {
    /// Opens the keyspace in `database`. One that an older version wrote is read through once.
    ///
    /// # Errors
    /// When its state cannot be read.
    pub fn open(database: Database) -> Result<Self, StoreError> {
        let known = install::current(&database)?;
        let generation = usize::from(known.unwrap_or(0));
        let view = View::of(&database, &GENERATIONS[generation]);
        let Known { revision, compacted, alarms, sums, reclaimed } = Known::read(&view)?;
        // An older version has none, or those of a snapshot from a newer server, which it did not keep up to date.
        let (sums, reclaimed, counted) = match sums {
            Some(sums) if known.is_some() => (sums, reclaimed, false),
            _ => (Sums::count(&view)?, Reclaimed::default(), true),
        };
        let filter = Filter::of(&view)?;
        drop(view);
        let inner = Inner {
            database,
            generation: AtomicUsize::new(generation),
            revision: AtomicU64::new(revision),
            compacted: watch::Sender::new(compacted),
            alarms: watch::Sender::new(alarms),
            sums: Mutex::new(sums),
            reclaimed: Mutex::new(reclaimed),
            bytes: watch::Sender::new(sums.bytes.saturating_sub(reclaimed.bytes)),
            replaced: AtomicBool::new(true),
            writing: Mutex::new(filter),
            reclaiming: Mutex::new(()),
            hub: Arc::new(Hub::new(revision)),
        };
        let keyspace = Self { inner: Arc::new(inner) };
        if counted {
            keyspace.keep_sums(sums)?;
        }
        install::clear_folder(&keyspace.inner.database)?;
        Ok(keyspace)
    }

    /// The database underneath.
    pub fn database(&self) -> &Database {
        &self.inner.database
    }

    /// The revision of the last change.
    pub fn revision(&self) -> u64 {
        self.inner.revision.load(Ordering::Acquire)
    }

    /// Up to where history is forgotten.
    pub fn compacted_revision(&self) -> u64 {
        *self.inner.compacted.borrow()
    }

    /// The revision up to which watches were told everything. One that was read to the end has seen all up to it.
    pub fn told(&self) -> u64 {
        self.inner.hub.told()
    }

    /// The alarms that are raised.
    pub fn alarms(&self) -> Alarms {
        self.inner.alarms.borrow().clone()
    }

    /// Tells whenever an alarm is raised or taken back.
    pub fn alarm_changes(&self) -> watch::Receiver<Alarms> {
        self.inner.alarms.subscribe()
    }

    /// Whether `alarm` is raised.
    pub fn is_alarmed(&self, alarm: Alarm) -> bool {
        self.inner.alarms.borrow().contains(&alarm)
    }

    /// Why `command` would not be done now, because of an alarm. Asking before spares the log what will be refused.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`] or [`StoreError::Disputed`].
    pub fn admits(&self, command: &Command) -> Result<(), StoreError> {
        let refusal = crate::alarm::refusal(&self.inner.alarms.borrow(), command);
        refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    /// About how many bytes the versions take that are not yet taken off the disk, before they are compressed. Tells
    /// whenever that changes.
    pub fn bytes(&self) -> watch::Receiver<u64> {
        self.inner.bytes.subscribe()
    }

    /// Tells whenever more history is forgotten: then there is something to [`reclaim`](Keyspace::reclaim).
    pub fn compactions(&self) -> watch::Receiver<u64> {
        self.inner.compacted.subscribe()
    }

    /// Reads a range.
    ///
    /// # Errors
    /// When the revision is forgotten or has not happened, or the disk fails.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        loop {
            let revision = self.revision();
            let wanted = request.revision.unwrap_or(revision);
            if wanted > revision {
                return Err(StoreError::FutureRevision { requested: wanted, current: revision });
            }
            // Forgotten versions go only after `compacted` says so: if it does not by now, the view still has them all.
            let view = View::new(self);
            let compacted = self.compacted_revision();
            if wanted >= compacted {
                return view.range(request, wanted);
            }
            if request.revision.is_some() {
                return Err(StoreError::Compacted { requested: wanted, compacted });
            }
        }
    }

    /// Runs a transaction that only reads, without a session.
    ///
    /// # Errors
    /// When it would write, or the disk fails.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnResponse, StoreError> {
        loop {
            let revision = self.revision();
            let view = View::new(self);
            if revision < self.compacted_revision() {
                continue;
            }
            let reader = Reader { view, revision, compacted: self.compacted_revision() };
            let mut branches = Branches::default();
            reader.judge(txn, &mut branches)?;
            return reader.run(txn, &mut branches.walk());
        }
    }

    /// Watches a range; see [`Store::watch`](crate::Store::watch).
    ///
    /// # Errors
    /// When the start is forgotten.
    pub fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        crate::watch::stream(self.clone(), request)
    }

    /// Begins to change it. Waits for the session before.
    pub fn session(&self) -> Session<'_> {
        Session::new(self)
    }

    /// A lease, if there is such a one.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>, StoreError> {
        leases::get(&View::new(self), id)
    }

    /// The keys that live by a lease, in order.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>, StoreError> {
        Ok(leases::keys(&View::new(self), id)?.into_iter().collect())
    }

    /// All leases.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn leases(&self) -> Result<Vec<Lease>, StoreError> {
        leases::all(&View::new(self))
    }

    /// Ends all watches: nothing more will be written.
    pub fn close(&self) {
        self.inner.hub.close();
    }

    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.inner.hub
    }

    /// The generation that is used.
    fn families(&self) -> &'static Families {
        &GENERATIONS[self.inner.generation.load(Ordering::Acquire)]
    }

    fn tell_size(&self) {
        let bytes = self.inner.sums.lock().bytes.saturating_sub(self.inner.reclaimed.lock().bytes);
        self.inner.bytes.send_if_modified(|told| std::mem::replace(told, bytes) != bytes);
    }

    /// Writes down sums that were counted, and that they are kept up to date from now on.
    fn keep_sums(&self, sums: Sums) -> Result<(), StoreError> {
        let (database, reclaimed) = (&self.inner.database, Reclaimed::default());
        let generation = self.inner.generation.load(Ordering::Acquire);
        let family = database.family(GENERATIONS[generation].state);
        let mut batch = rocksdb::WriteBatch::default();
        let number = u8::try_from(generation).expect("there are two generations");
        batch.put_cf(database.family(layout::GENERATION), layout::CURRENT, [number]);
        batch.put_cf(family, state::SUMS, sums.encode());
        batch.put_cf(family, state::SUMS_RECLAIMED, reclaimed.encode());
        database.write_synced(batch)?;
        *self.inner.sums.lock() = sums;
        *self.inner.reclaimed.lock() = reclaimed;
        self.tell_size();
        Ok(())
    }
}

/// What the state records say.
struct Known {
    revision: u64,
    compacted: u64,
    alarms: Alarms,
    /// `None` where an older version wrote them.
    sums: Option<Sums>,
    reclaimed: Reclaimed,
}

impl Known {
    fn read(view: &View<'_>) -> Result<Self, StoreError> {
        let alarms = view.state(state::ALARMS)?.map(|bytes| crate::alarm::decode(&bytes)).transpose();
        Ok(Self {
            revision: view.number(state::REVISION)?.unwrap_or(FIRST_REVISION),
            compacted: view.number(state::COMPACTED)?.unwrap_or(0),
            alarms: alarms.map_err(|error| view.broken(state::ALARMS, &error))?.unwrap_or_default(),
            sums: Sums::read(view)?,
            reclaimed: Reclaimed::read(view)?,
        })
    }
}

/// A transaction that only reads, on its way.
struct Reader<'a> {
    view: View<'a>,
    revision: u64,
    compacted: u64,
}

impl Reader<'_> {
    fn judge(&self, txn: &Txn, branches: &mut Branches) -> Result<(), StoreError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded &= match compare.range() {
                None => compare.holds(self.view.get(compare.key(), self.revision)?.as_ref()),
                Some(range) => compare.holds_of_all(&self.view.range(&RangeRequest::new(range), self.revision)?.kvs),
            };
        }
        branches.0.push(succeeded);
        for op in txn.branch(succeeded) {
            if let Op::Txn(inner) = op {
                self.judge(inner, branches)?;
            }
        }
        Ok(())
    }

    fn run(&self, txn: &Txn, branches: &mut Walk<'_>) -> Result<TxnResponse, StoreError> {
        let succeeded = branches.next();
        let mut responses = Vec::new();
        for op in txn.branch(succeeded) {
            responses.push(match op {
                Op::Range(request) => OpResponse::Range(self.range(request)?),
                Op::Txn(inner) => OpResponse::Txn(self.run(inner, branches)?),
                Op::Put { .. } | Op::Update { .. } | Op::DeleteRange { .. } => {
                    return Err(StoreError::Invalid("a transaction without a session may only read".to_owned()));
                }
            });
        }
        Ok(TxnResponse { succeeded, revision: self.revision, responses })
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        let (current, compacted) = (self.revision, self.compacted);
        match request.revision {
            Some(requested) if requested > current => Err(StoreError::FutureRevision { requested, current }),
            Some(requested) if requested < compacted => Err(StoreError::Compacted { requested, compacted }),
            wanted => self.view.range(request, wanted.unwrap_or(current)),
        }
    }
}
