//! Node-pressure eviction (memory, disk and PIDs) and enforcement of Pods' local storage limits.
//!
//! ```text
//!   /proc, filesystems ── observer ──► pressure (pure) ──► node conditions, Pod admission
//!                                         │ threshold met and grace period over
//!                                         ▼
//!     remove terminated Pods and unused images ──► still low: ranking (pure) ──► evict one Pod and repeat
//! ```
//!
//! Each check reads a few `/proc` files and makes one syscall per filesystem, regardless of the number of Pods. Per-Pod
//! usage is measured only to choose a Pod to evict, for a Pod that has a [limit](Limits), or after the free disk space
//! has changed substantially. Disk pressure evicts only the Pods that caused it (`attribution`).

mod admission;
mod attribution;
mod disk;
mod growth;
mod limits;
mod manager;
mod observer;
mod persistent;
mod pressure;
mod ranking;
mod thresholds;

pub use admission::check_pressures;
pub use limits::Limits;
pub use manager::Manager;
pub use observer::{FileSystem, SignalObserver, memory};
pub use persistent::{VolumeBaselines, writable_volumes};
pub use pressure::{Pressure, Pressures};
pub use thresholds::{EvictionSettings, Signal};

/// The `status.reason` of an evicted Pod.
pub const EVICTED: &str = "Evicted";
