//! Process-wide basics for every component: clock, randomness, error formatting, logging, metrics and task management.
//!
//! Code below the roles (`server`, `agent`) never reads the wall clock or a random source directly. Both are injected
//! as [`SharedClock`] and [`SharedEntropy`], so tests and simulations control time and generated identifiers.

pub mod clock;
pub mod entropy;
pub mod errors;
pub mod logs;
pub mod metrics;
pub mod rate;
pub mod tasks;

pub use clock::{Clock, SharedClock, SystemClock};
pub use entropy::{Entropy, OsEntropy, SharedEntropy};
pub use tasks::Tasks;
