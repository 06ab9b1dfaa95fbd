//! The Container Runtime Interface, version 1: the one seam between the kubelet and the runtimes.
//!
//! ```text
//!   kubelet ── client::connect ──► unix socket ──► server::serve ── runtime
//!   kube-proxy ── HandoffClient ─► unix socket ──► HandoffListener ── runtime
//!   kubelet ── streaming ────────► loopback port ─► StreamingServer ── runtime
//!   agent ── mesh::serve ────────► unix socket ◄── mesh::prepare ───── runtime
//! ```
//!
//! [`v1`] are the messages and services as Kubernetes publishes them, so that any CRI client can use Coracle's runtime
//! and Coracle's kubelet can use another runtime. [`labels`] are the keys by which a kubelet marks what it made, so
//! that it finds it again after a restart. [`log`] writes containers' logs as kubelets read them. [`streaming`] connects
//! clients with commands and ports. [`volumes`] are folders that are not to be opened by name, [`trees`] what is
//! mounted in more than one place, and [`namespaces`] tells what of the kernel is whose. Coracle's own are [`handoff`],
//! by which an accepted connection changes its process as a descriptor, and [`mesh`], by which guests reach pods of
//! other machines.

pub mod client;
pub mod labels;
pub mod log;
pub mod namespaces;
pub mod server;

pub use client::{Clients, connect};
pub use k8s_cri::v1;
pub use server::serve;

/// What Coracle's own runtime is called, in `containerID` and in the node's `containerRuntimeVersion`.
pub const RUNTIME_NAME: &str = "coracle";
