//! The Container Runtime Interface (CRI) v1, between the kubelet and the runtimes.
//!
//! ```text
//!   kubelet ── client::connect ──► unix socket ──► server::serve ── runtime
//! ```
//!
//! [`v1`] holds the upstream messages and services, so any CRI client can use Coracle's runtime, and Coracle's kubelet
//! can use another runtime. [`labels`] lists the keys that let a restarted kubelet find its sandboxes and containers.
//! [`log`] writes the CRI log format, and [`namespaces`] interprets Linux namespace options. Exec, attach and
//! port-forward are in the `cri-streaming` crate.
//!
//! [`extensions`], [`reason`], [`start_events`], [`health`] and [`capacity`] add gRPC metadata and conditions to upstream's calls. Coracle's own calls
//! are in [`runtime_ipc`].

pub mod capacity;
pub mod client;
pub mod extensions;
pub mod health;
pub mod isolation;
pub mod labels;
pub mod log;
pub mod namespaces;
mod pull_progress;
pub mod reason;
pub mod server;
pub mod start_events;
mod transport;

pub use client::{Clients, connect};
pub use k8s_cri::v1;
pub use pull_progress::PullProgress;
pub use server::serve;
pub use transport::{CallObserver, Transport};

/// The name of Coracle's runtime in `containerID` and in the Node's `containerRuntimeVersion`.
pub const RUNTIME_NAME: &str = "coracle";
