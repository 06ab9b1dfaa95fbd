//! The part of calling a guest that is the same for every event-driven [trigger](crate::trigger): admission, limits, metrics
//! and failure handling.
//!
//! ```text
//!   Invoker: one per container    the bound on requests in flight, timeouts, counters, shutdown
//!     └ Callee: one per handler   the concurrency limit, memory and a slot for each instance
//!         └ InstancePool          one per component that reuses instances: their queue and expiry
//! ```
//!
//! A request is any event that causes one call, such as an HTTP request or a message, and it is the unit of failure. A trap, an
//! `exit`, a timeout or running out of memory discards one instance and fails its request; otherwise any client could put the Pod
//! into `CrashLoopBackOff`. The container exits only if a component has never been instantiated successfully.
//!
//! [`Callee::invoke`] runs all steps for a request that ends with its call. HTTP combines the steps itself, because a response
//! outlives the call and an instance can serve several requests at once.

mod admission;
mod backlog;
mod callee;
mod failure_events;
mod failure_rate;
mod failures;
mod instance;
mod invoker;
mod latency;
mod pool;
mod reuse;
mod streams;

pub(crate) use self::{
    callee::{Callee, Origin},
    instance::{Assignment, Instance},
    invoker::{InFlight, Invoker},
    pool::RequestClass,
    reuse::{Reuse, SharedPool},
    streams::{Shortage, Stream, StreamInstance},
};
pub use self::{
    failures::FailureReason,
    invoker::{DeadLetterStats, HttpStats},
    latency::LatencyBucket,
};
