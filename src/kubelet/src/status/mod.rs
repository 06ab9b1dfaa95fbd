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
mod write_backoff;

pub use containers::seconds;
pub use generate::{StatusInputs, WaitingReason, generate};
pub use patch::{is_reported, status_patch};
pub use resize::{ResizeCondition, ResizeStatus};
pub use write_backoff::WriteBackoff;

use apimachinery::pod_resources;
use k8s_openapi::api::core::v1::{Container, Pod};
use serde_json::json;

/// Returns the QoS class from the status, or computes it: `Guaranteed`, `Burstable` or `BestEffort`.
pub fn qos_class(pod: &Pod) -> &str {
    let reported = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
    reported.unwrap_or_else(|| pod_resources::qos_class(&json!(pod.spec)))
}

/// Finds a container by name.
fn find<'a>(containers: &'a [Container], name: &str) -> Option<&'a Container> {
    containers.iter().find(|container| container.name == name)
}
