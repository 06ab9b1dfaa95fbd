//! The interface between the agent and the runtime process, for the things that CRI does not cover.
//!
//! The agent starts the runtime with a [`RuntimeConfig`]. From then on each side serves the calls of [`protocol`] on one Unix
//! socket, using [`rpc`]:
//!
//! ```text
//!   agent, CLI ── probe, import, handoff ────────────► cri.ipc ─────► runtime
//!   agent ◄─────── agent.sock ◄── deferred_files, restricted ──────── runtime
//!   agent ◄─────── a restricted connection ◄── keyvalue, sqlite, mesh ─ worker
//! ```
//!
//! The runtime reaches its workers over the same [`transport`]. [`service_env`] and [`storage_limits`] need no call, and
//! are annotations of CRI's `CreateContainer`.

mod config;
pub mod deferred_files;
pub mod handoff;
pub mod image_signature;
pub mod import;
pub mod ingress_ips;
pub mod mesh;
pub mod node_memory;
mod outline;
pub mod probe;
pub mod protocol;
pub mod published;
pub mod restricted;
pub mod rpc;
pub mod service_env;
pub mod storage_limits;
pub mod transport;
pub mod watchdog;
pub mod written_files;

pub use config::{NetworkPlugins, RuntimeConfig};

/// The runtime's environment variable with the keyring for the configs of its HTTP containers. A runtime that gets the same keyring as
/// its predecessor resumes them. It is never stored, so Secrets in environment variables are not readable from the disk. A new
/// keyring also tells the runtime that the node has restarted.
pub const RESUME_KEY_VARIABLE: &str = "CORACLE_RUNTIME_RESUME_KEY";
