//! Scheduling rules and constants shared by the scheduler, kubelet and controllers, like `k8s.io/component-helpers`.
//!
//! The kubelet has the final say on whether a Pod runs, and controllers predict where Pods can run. All three call the
//! same functions so that they agree on a Pod's requests and on the nodes that it fits.

#![forbid(unsafe_code)]

pub mod attachments;
pub mod cluster_registry;
pub mod event_annotations;
pub mod expansion;
pub mod host_ports;
pub mod labels;
pub mod local_volumes;
pub mod messages;
pub mod node_affinity;
pub mod resource_fit;
pub mod resources;
pub mod storage;
pub mod taints;
pub mod version_skew;
pub mod wasm_isolation;
pub mod wasm_only;
