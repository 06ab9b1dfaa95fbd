//! The replicated key-value service for Wasm guests, on top of the guest store.
//!
//! ```text
//!  reads    any server    read barrier ─► local keyspace                                    (`read`)
//!  writes   Raft leader   queue ─► plan against the local keyspace ─► one transaction       (`writer`, `plan`)
//! ```
//!
//! The protocol is [`keyvalue_proto`]. The caller authorizes requests and forwards writes to the leader.
//!
//! Guarantees:
//! - Operations are linearizable.
//! - A write batch is applied at most once, however often it is retried: its results are stored in the same transaction.
//! - Quotas are exact, because one task plans all writes.
//! - Data belongs to a namespace's UID, so a re-created namespace starts empty. The leader deletes the old data.
//!
//! Until all servers support the guest store, a second instance serves the same keys from the cluster's store. They are outside
//! `/registry/`, so the watch cache does not hold them and API watches never see them.

#![forbid(unsafe_code)]

pub mod backup;
mod layout;
mod metrics;
mod plan;
mod rate_limit;
mod read;
mod writer;

use std::sync::Arc;

use component_base::SharedEntropy;
use guest_data::{Disks, Namespaces, Replica};
use keyvalue_proto::{Reply, Request};
use parking_lot::Mutex;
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
    /// The store's size limit in bytes, or 0. The last quarter is reserved for API objects.
    pub store_quota: u64,
    /// Added to the store's revisions in sessions, so that they keep increasing when the data moves to another store.
    pub revision_offset: u64,
    /// The owners of the data.
    pub namespaces: Namespaces,
    /// Quotas and rate limits.
    pub limits: Limits,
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
    revision_offset: u64,
    store_quota: u64,
    limits: Limits,
    entropy: SharedEntropy,
    metrics: ServiceMetrics,
    read_slots: Arc<Semaphore>,
    read_limiter: RateLimiter,
    write_limiter: RateLimiter,
    /// The queue of the most recently started writer. It is closed once that writer stops.
    writer: Mutex<Option<mpsc::UnboundedSender<Job>>>,
}

impl Service {
    /// Creates the service. It accepts writes only while [`Service::run_writer`] runs.
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts { store, replica, disks, store_quota, revision_offset, namespaces, limits, entropy, metrics } = parts;
        Arc::new(Self {
            store,
            replica,
            disks,
            namespaces,
            revision_offset,
            store_quota,
            limits,
            entropy,
            metrics,
            read_slots: Arc::new(Semaphore::new(CONCURRENT_READS)),
            read_limiter: RateLimiter::new(limits.read_rate),
            write_limiter: RateLimiter::new(limits.write_rate),
            writer: Mutex::default(),
        })
    }

    /// Runs a batch whose `namespace_uid` the caller has authorized. The caller also bounds the concurrent calls.
    pub async fn execute(self: &Arc<Self>, request: Request) -> Reply {
        if let Err(error) = request.validate() {
            return Reply::Invalid(error.to_string());
        }
        if !request.is_write() {
            return read::execute(self, request).await.unwrap_or_else(|error| Reply::Unavailable(error.to_string()));
        }

        let (reply, received) = oneshot::channel();
        if let Some(writer) = &*self.writer.lock() {
            // A failure drops `reply`, which is reported below.
            let _ = writer.send(Job { request, reply });
        } else {
            drop(reply);
        }
        received.await.unwrap_or_else(|_| Reply::Unavailable("this server is not the leader".to_owned()))
    }

    /// Applies writes and deletes the data of deleted namespaces, until the future is dropped.
    ///
    /// `fenced` must accept transactions only while this server is the leader in the current term, and must commit them
    /// in the order of submission. The local keyspace must already contain all earlier terms.
    pub async fn run_writer(self: Arc<Self>, fenced: SharedStore) {
        let (sender, jobs) = mpsc::unbounded_channel();
        *self.writer.lock() = Some(sender);
        writer::run(self, fenced, jobs).await;
    }

    /// Returns the local revision, as sessions count it.
    fn revision(&self) -> u64 {
        self.revision_offset + self.replica.keyspace.revision()
    }
}

#[cfg(test)]
mod tests;
