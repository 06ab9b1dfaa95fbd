//! The replicated key-value service for Wasm guests, on top of the guest store.
//!
//! ```text
//!  reads    any server    read barrier ─► local keyspace                                    (`read`)
//!  watches  any server    repeat the reads after each change, until a result differs        (`watch`)
//!  writes   Raft leader   queue ─► plan against the local keyspace ─► one transaction       (`writer`, `plan`)
//! ```
//!
//! The protocol is [`keyvalue_proto`]. The caller authorizes requests and forwards writes and the calls for
//! [read leases](read_lease) to the leader.
//!
//! Guarantees:
//! - Operations are linearizable.
//! - A write batch is applied at most once, however often it is retried: its results are stored in the same transaction.
//! - Quotas are exact, because one task plans all writes.
//! - The leader deletes an entry soon after its `expiry`. Until then, and under a read lease, a read can still return it.
//! - Data belongs to a namespace's UID, so a re-created namespace starts empty. The leader deletes the old data.

#![forbid(unsafe_code)]

pub mod backup;
mod expiry;
mod layout;
mod metrics;
mod plan;
mod rate_limit;
mod read;
mod watch;
mod writer;

use std::{collections::BTreeSet, sync::Arc};

use component_base::{SharedClock, SharedEntropy};
use guest_data::{Containers, Disks, Fence, Leadership, Namespaces, Replica, Term};
use keyvalue_proto::{Grant, Output, Reply, Request, Results};
use parking_lot::Mutex;
use read_lease::WritePermit;
use storage::SharedStore;
use tokio::sync::{Semaphore, mpsc, oneshot};

pub use self::{layout::PREFIX, metrics::ServiceMetrics};
use self::{rate_limit::RateLimiter, writer::Job};

/// Maximum number of read batches that a server runs at once.
const CONCURRENT_READS: usize = 2;

/// Quotas and rate limits. 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of keys and values per namespace.
    pub namespace_bytes: u64,
    /// Keys per namespace.
    pub namespace_keys: u64,
    /// Bytes of keys and values in all namespaces.
    pub total_bytes: u64,
    /// Bytes per second that a namespace may write.
    pub write_rate: u64,
    /// Bytes per second that a namespace may read from each server.
    pub read_rate: u64,
}

/// The dependencies of a [`Service`].
pub struct Parts {
    /// The store that has the data.
    pub store: SharedStore,
    /// This server's replica of it.
    pub replica: Replica,
    /// Admits the writes.
    pub disks: Disks,
    /// Added to the store's revisions in sessions, so that they keep increasing when the data moves to another store.
    pub revision_offset: u64,
    /// The owners of the data.
    pub namespaces: Namespaces,
    /// The source of [`keyvalue_proto::Action::IsRunning`].
    pub containers: Containers,
    /// Quotas and rate limits.
    pub limits: Limits,
    /// The time against which entries expire.
    pub clock: SharedClock,
    /// The source of session IDs.
    pub entropy: SharedEntropy,
    /// The counters, which outlive the service.
    pub metrics: ServiceMetrics,
}

/// One server's part of the key-value service.
pub struct Service {
    store: SharedStore,
    replica: Replica,
    disks: Disks,
    namespaces: Namespaces,
    containers: Containers,
    revision_offset: u64,
    limits: Limits,
    clock: SharedClock,
    entropy: SharedEntropy,
    metrics: ServiceMetrics,
    read_slots: Arc<Semaphore>,
    read_limiter: RateLimiter,
    write_limiter: RateLimiter,
    /// The queue of the most recently started writer. It is closed once that writer stops.
    writer: Mutex<Option<WriterHandle>>,
    fence: Fence,
}

type WriterHandle = (mpsc::UnboundedSender<Job>, Arc<Leadership>);

impl Service {
    /// Creates the service. It accepts writes only while [`Service::lead`] runs.
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts { store, replica, disks, revision_offset, namespaces, containers, limits, clock, entropy, metrics } =
            parts;
        Arc::new(Self {
            store,
            replica,
            disks,
            namespaces,
            containers,
            revision_offset,
            limits,
            clock,
            entropy,
            metrics,
            read_slots: Arc::new(Semaphore::new(CONCURRENT_READS)),
            read_limiter: RateLimiter::new(limits.read_rate),
            write_limiter: RateLimiter::new(limits.write_rate),
            writer: Mutex::default(),
            fence: Fence::default(),
        })
    }

    /// Runs a batch whose `namespace_uid` the caller has authorized. The caller also bounds the concurrent calls.
    pub async fn execute(self: &Arc<Self>, request: Request) -> Reply {
        if let Err(error) = request.validate() {
            return Reply::Invalid(error.to_string());
        }
        if request.is_watch() {
            return watch::execute(self, request).await.unwrap_or_else(|error| Reply::Unavailable(error.to_string()));
        }
        if let Some((bucket, call)) = request.lease_call() {
            self.metrics.leased_reads.inc_by(call.hits.into());
            let grant = match self.writer() {
                Some((_, leadership)) => leadership.lease(&layout::bucket(&request.namespace_uid, bucket), call).await,
                None => Grant::default(),
            };
            return Reply::Results(Results { outcomes: vec![Output::Lease(grant).into()], revision: 0 });
        }
        if !request.is_write() {
            return read::execute(self, request).await.unwrap_or_else(|error| Reply::Unavailable(error.to_string()));
        }

        let (reply, received) = oneshot::channel();
        if let Some((queue, leadership)) = self.writer() {
            // Before the queue, so that a lease delays only the writes to its own bucket.
            let permits = revoke_leases(&leadership, &request).await;
            // A failure drops `reply`, which is reported below.
            let _ = queue.send(Job { request, reply, permits });
        } else {
            drop(reply);
        }
        received.await.unwrap_or_else(|_| Reply::Unavailable("this server is not the leader".to_owned()))
    }

    /// Applies writes, grants read leases and deletes the data of deleted namespaces, until the future is dropped.
    ///
    /// The local keyspace must already contain all earlier terms.
    pub async fn lead(self: Arc<Self>, term: Term) {
        let leadership = Arc::new(self.fence.admit(term).await);
        let (sender, jobs) = mpsc::unbounded_channel();
        *self.writer.lock() = Some((sender, leadership.clone()));
        writer::run(self, leadership, jobs).await;
    }

    fn writer(&self) -> Option<WriterHandle> {
        self.writer.lock().clone()
    }

    /// Returns the local revision, as sessions count it.
    fn revision(&self) -> u64 {
        self.revision_offset + self.replica.keyspace.revision()
    }
}

/// Waits until no read lease covers a bucket of the batch.
async fn revoke_leases(leadership: &Leadership, request: &Request) -> Vec<WritePermit> {
    let buckets: BTreeSet<&str> = request.operations.iter().map(|operation| operation.bucket.as_str()).collect();
    let mut permits = Vec::new();
    for bucket in buckets {
        permits.push(leadership.leases.begin_write(&layout::bucket(&request.namespace_uid, bucket), None).await);
    }
    permits
}

#[cfg(test)]
mod tests;
