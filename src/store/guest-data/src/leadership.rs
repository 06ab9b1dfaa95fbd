//! A service's write access and read leases as the Raft leader.
//!
//! A leader that loses its quorum or restarts can resume the same Raft term, so the term does not separate one server's
//! consecutive leaderships. The entries of the previous leadership may still commit, and its calls may still be running.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use read_lease::{Grant, LeaseCall, Table};
use storage::{KeyRange, Op, SharedStore, StoreError, Txn};
use tokio::{
    sync::{Mutex, RwLock},
    time::Instant,
};

/// A key that never exists.
const BARRIER_KEY: &str = "/coracle/guest-store/v1/barrier";

/// This server's authority as the leader in one Raft term.
pub struct Term {
    /// A store that accepts transactions only during the term, and commits them in the order of submission.
    pub store: SharedStore,
    /// A read barrier that fails unless a quorum still accepts the term.
    pub confirm: Box<Confirm>,
    /// How long the read leases of earlier leaders may still be in use.
    pub inherited_leases: Duration,
    /// A random number.
    pub first_lease_id: u64,
}

type Confirm = dyn Fn() -> BoxFuture<'static, Result<(), StoreError>> + Send + Sync;

impl Term {
    /// Returns the term of a sole voter that has had no predecessor.
    pub fn standalone(store: SharedStore) -> Self {
        Self {
            store,
            confirm: Box::new(|| async { Ok(()) }.boxed()),
            inherited_leases: Duration::ZERO,
            first_lease_id: 0,
        }
    }
}

/// The number of a service's latest leadership. Each transaction holds the lock for reading.
#[derive(Clone, Default)]
pub struct Fence(Arc<RwLock<u64>>);

impl Fence {
    /// Starts a leadership, once the transactions of the previous one have returned.
    pub async fn admit(&self, term: Term) -> Leadership {
        let mut latest = self.0.write().await;
        *latest += 1;
        Leadership {
            leases: Table::new(term.first_lease_id, Instant::now() + term.inherited_leases),
            term,
            fence: self.clone(),
            epoch: *latest,
            doubts: AtomicU64::new(1),
            settled: Mutex::new(0),
        }
    }
}

/// Write access for one leadership.
pub struct Leadership {
    /// A change of a resource needs a permit from here until [`Self::commit`] has returned.
    pub leases: Arc<Table>,
    term: Term,
    fence: Fence,
    epoch: u64,
    /// The number of entries with an unknown outcome. Those of all earlier leaderships count as one.
    doubts: AtomicU64,
    /// How many of them have been settled.
    settled: Mutex<u64>,
}

impl Leadership {
    /// Commits one entry, and returns its revision.
    pub async fn commit(&self, operations: Vec<Op>) -> Result<u64, StoreError> {
        let latest = self.fence.0.read().await;
        if *latest != self.epoch {
            return Err(StoreError::Unavailable("this server's leadership was interrupted".to_owned()));
        }

        let mut doubt = Doubt(Some(&self.doubts));
        let revision = self.term.store.txn(Txn { success: operations, ..Txn::default() }).await?.revision;
        doubt.0.take();
        Ok(revision)
    }

    /// Returns once the outcome of every failed entry, and of those of earlier leaderships, is in the local replica.
    pub async fn settle(&self) -> Result<(), StoreError> {
        let doubts = self.doubts.load(Ordering::SeqCst);
        let mut settled = self.settled.lock().await;
        if *settled < doubts {
            // Entries commit in order. This one is a deletion, which also works in a full store.
            self.commit(vec![Op::DeleteRange { range: KeyRange::key(BARRIER_KEY) }]).await?;
            *settled = doubts;
        }
        Ok(())
    }

    /// See [`Term::confirm`].
    pub async fn confirm(&self) -> Result<(), StoreError> {
        (self.term.confirm)().await
    }

    /// Acquires, renews or releases a revocable read lease.
    pub async fn lease(&self, resource: &str, call: LeaseCall) -> Grant {
        let confirm = async {
            self.settle().await.is_ok() && self.confirm().await.is_ok() && *self.fence.0.read().await == self.epoch
        };
        self.leases.serve(resource, call, confirm).await
    }
}

/// Counts an entry whose commit fails or is cancelled.
struct Doubt<'a>(Option<&'a AtomicU64>);

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        if let Some(doubts) = self.0 {
            doubts.fetch_add(1, Ordering::SeqCst);
        }
    }
}
