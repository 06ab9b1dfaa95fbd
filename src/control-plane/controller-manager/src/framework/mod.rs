//! Building blocks for controllers: clients, shared informers, work queues, write-through caching and events.
//!
//! ```text
//!   watch ──► Informer<K> ──► handlers ──► Queue<Key> ──► workers: plan, then CachedApi<K>
//!                  ▲                                                        │
//!                  └──────────────────── write responses ───────────────────┘
//! ```
//!
//! A controller's `start(&Context)` obtains its informers, registers handlers that enqueue keys, and calls
//! [`spawn_workers`].

mod batch;
mod cached_api;
mod clients;
mod clock_jumps;
mod context;
mod controller_ref;
mod enqueue;
mod escape;
mod informer;
mod pager;
mod queue;
mod queue_metrics;
mod reflector;
mod selectors;
mod store;
mod workers;

pub use batch::slow_start;
pub use cached_api::{CachedApi, error_message, ignore_not_found, is_conflict, is_not_found, is_terminating_namespace};
pub use clients::{Clients, Identity};
pub use context::{Context, now};
pub use controller_ref::{Claim, adopt_patch, claim, controller_of, controller_ref, owner_ref, release_patch};
pub use enqueue::{enqueue_controller, enqueue_controller_or_adopters};
pub use escape::escape;
pub use event_recorder::{Recorder, Severity, object_reference};
pub use informer::{Change, Informer, Informers};
pub use pager::{List, ListFormat, list_each};
pub use queue::Queue;
pub use queue_metrics::WorkqueueMetrics;
pub use selectors::{format_selector, labels_of, parse_selector};
pub use store::Key;
pub use workers::{Outcome, SyncError, spawn_workers};
