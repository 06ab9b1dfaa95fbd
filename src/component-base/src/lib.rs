//! What every component stands on.
//!
//! Nothing below the roles (`server`, `agent`) reads the wall clock or randomness by itself: both are handed down
//! as [`SharedClock`] and [`SharedEntropy`], so that a test or a simulation decides what time it is and which
//! identifiers are drawn.

mod accept;
pub mod clock;
mod datagrams;
mod disk_usage;
pub mod entropy;
pub mod files;
mod gather;
pub mod inside;
pub mod join_token;
mod listen;
pub mod logs;
pub mod metrics;
pub mod mounts;
pub mod pid_file;
pub mod rate;
mod relay;
pub mod tasks;
pub mod tls;

pub use accept::accept;
pub use clock::{Clock, SharedClock, SystemClock};
pub use datagrams::relay_datagrams;
pub use disk_usage::DiskUsage;
pub use entropy::{Entropy, OsEntropy, SharedEntropy};
pub use gather::Gather;
pub use join_token::JoinToken;
pub use listen::{CannotListen, listen};
pub use relay::relay;
pub use tasks::Tasks;
