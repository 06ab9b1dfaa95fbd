//! Process-wide basics for every component: clock, randomness, backoff, error formatting, logging, metrics and
//! task supervision.
//!
//! Code below the roles (`server`, `agent`) never reads the wall clock or a random source directly. Both are injected
//! as [`SharedClock`] and [`SharedEntropy`], so tests and simulations control time and generated identifiers.

mod backoff;
pub mod blocking;
pub mod clock;
pub mod entropy;
pub mod errors;
pub mod failpoint;
mod keyed_locks;
pub mod logs;
pub mod metrics;
pub mod panics;
pub mod rate;
pub mod tasks;
pub mod timer;

pub use backoff::Backoff;
pub use clock::{Clock, SharedClock, SystemClock};
pub use entropy::{Entropy, OsEntropy, SharedEntropy};
pub use keyed_locks::KeyedLocks;
pub use panics::Panic;
pub use tasks::Tasks;
