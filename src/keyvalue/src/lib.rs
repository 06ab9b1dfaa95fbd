//! The replicated key-value service for Wasm guests, on top of the cluster's store.
//!
//! ```text
//!  reads    any server    read barrier ─► local keyspace                                    (`read`)
//!  writes   Raft leader   queue ─► plan against the local keyspace ─► one transaction       (`writer`, `plan`)
//! ```
//!
//! The protocol is [`runtime_ipc::keyvalue`]. The caller authorizes requests and forwards writes to the leader.
//!
//! Guarantees:
//! - Operations are linearizable.
//! - A write batch is applied at most once, however often it is retried: its results are stored in the same transaction.
//! - Quotas are exact, because one task plans all writes.
//! - Data belongs to a namespace's UID, so a re-created namespace starts empty. The leader deletes the old data.
//!
//! The keys are outside `/registry/`, so the watch cache does not hold them and API watches never see them.

mod layout;
mod metrics;
mod plan;
mod rate_limit;
mod read;
mod view;
mod writer;

use std::sync::Arc;

use component_base::{SharedEntropy, metrics::Metrics};
use parking_lot::Mutex;
use runtime_ipc::keyvalue::{Reply, Request};
use storage::{Keyspace, SharedStore, StoreError};
use tokio::sync::{Semaphore, mpsc, oneshot};

pub use self::layout::PREFIX;
use self::{metrics::ServiceMetrics, rate_limit::RateLimiter, view::View, writer::Job};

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
    /// The cluster's store.
    pub store: SharedStore,
    /// This server's replica of it.
    pub keyspace: Keyspace,
    /// The store's size limit in bytes, or 0. The last quarter is reserved for API objects.
    pub store_quota: u64,
    /// The prefix of the store keys of Namespace objects.
    pub namespaces_prefix: String,
    /// Quotas and rate limits.
    pub limits: Limits,
    /// The source of session IDs.
    pub entropy: SharedEntropy,
    /// The process-wide metrics registry.
    pub metrics: Metrics,
}

/// One server's part of the key-value service.
pub struct Service {
    store: SharedStore,
    view: View,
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
    /// Creates the service and registers its metrics. It accepts writes only while [`Service::run_writer`] runs.
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts { store, keyspace, store_quota, namespaces_prefix, limits, entropy, metrics } = parts;
        Arc::new(Self {
            store,
            view: View { keyspace, namespaces_prefix },
            store_quota,
            limits,
            entropy,
            metrics: ServiceMetrics::register(&metrics),
            read_slots: Arc::new(Semaphore::new(CONCURRENT_READS)),
            read_limiter: RateLimiter::new(limits.read_rate),
            write_limiter: RateLimiter::new(limits.write_rate),
            writer: Mutex::default(),
        })
    }

    /// Runs a batch whose `namespace_uid` the caller has authorized. The caller also bounds the concurrent calls.
    pub async fn execute(self: &Arc<Self>, request: Request) -> Reply {
        if let Err(message) = request.validate() {
            return Reply::Invalid(message);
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

    /// Counts a node's request and its reply in the metrics.
    pub fn observe(&self, is_write: bool, reply: &Reply) {
        self.metrics.observe(is_write, reply);
    }
}

/// Runs reads of the keyspace on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| StoreError::Unavailable(format!("failed to read the keyspace: {error}")))?
}

#[cfg(test)]
mod tests;
