//! The interface between the agent and the runtime process, for the things that CRI does not cover.
//!
//! The agent starts the runtime with a [`RuntimeConfig`]. From then on each side serves the calls of [`protocol`] on one Unix
//! socket, using [`rpc`]:
//!
//! ```text
//!   kubelet, CLI ── probe, import ───────────────────► cri.ipc ─────► runtime
//!   agent ◄─────── agent.sock ◄── deferred_files, keyvalue, ───────── runtime
//!                                  sqlite, mesh
//!   kube-proxy ──── handoff ─────────────────────────► handoff.sock ► runtime
//! ```
//!
//! [`handoff`] has a socket of its own, because it passes file descriptors. [`service_env`] and [`storage_limits`] need no call, and
//! are annotations of CRI's `CreateContainer`.

mod config;
pub mod deferred_files;
pub mod handoff;
pub mod image_signature;
pub mod import;
pub mod ingress_ips;
pub mod keyvalue;
pub mod mesh;
pub mod node_memory;
pub mod probe;
pub mod protocol;
pub mod relay;
pub mod rpc;
pub mod service_env;
pub mod sqlite;
pub mod storage_limits;

pub use config::{NetworkPlugins, RuntimeConfig};

/// The runtime's environment variable with the keyring for the configs of its HTTP containers. A runtime that gets the same keyring as
/// its predecessor resumes them. It is never stored, so Secrets in environment variables are not readable from the disk.
pub const RESUME_KEY_VARIABLE: &str = "CORACLE_RUNTIME_RESUME_KEY";
