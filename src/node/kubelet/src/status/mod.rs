//! Pure functions that compute a Pod's status from its spec and observed state.
//!
//! ```text
//!   Pod + ObservedPod + probe results + waiting reasons ── generate ──► PodStatus ── patch ──► API server
//! ```

mod conditions;
mod containers;
mod generate;
mod patch;
mod phase;
mod resize;
mod waiting;
mod write_backoff;

pub use containers::seconds;
pub use generate::{StatusInputs, generate};
pub use patch::{is_reported, status_patch};
pub use resize::{ResizeCondition, ResizeStatus};
pub use waiting::{Waiting, WaitingReason};
pub use write_backoff::WriteBackoff;

use k8s_openapi::api::core::v1::Container;

/// Finds a container by name.
fn find<'a>(containers: &'a [Container], name: &str) -> Option<&'a Container> {
    containers.iter().find(|container| container.name == name)
}
