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
//!
//! The CLI also uses [`keyvalue`] and [`sqlite`], without the agent. Only those parts build for other systems than Linux.

#[cfg(target_os = "linux")]
mod config;
#[cfg(target_os = "linux")]
pub mod deferred_files;
#[cfg(target_os = "linux")]
pub mod handoff;
#[cfg(target_os = "linux")]
pub mod image_signature;
#[cfg(target_os = "linux")]
pub mod import;
#[cfg(target_os = "linux")]
pub mod ingress_ips;
pub mod keyvalue;
#[cfg(target_os = "linux")]
pub mod mesh;
#[cfg(target_os = "linux")]
pub mod node_memory;
#[cfg(target_os = "linux")]
pub mod probe;
pub mod protocol;
#[cfg(target_os = "linux")]
pub mod published;
pub mod relay;
#[cfg(target_os = "linux")]
pub mod restricted;
#[cfg(target_os = "linux")]
pub mod rpc;
#[cfg(target_os = "linux")]
pub mod service_env;
pub mod sqlite;
#[cfg(target_os = "linux")]
pub mod storage_limits;
#[cfg(target_os = "linux")]
pub mod transport;
#[cfg(target_os = "linux")]
pub mod watchdog;

#[cfg(target_os = "linux")]
pub use config::{NetworkPlugins, RuntimeConfig};

/// The runtime's environment variable with the keyring for the configs of its HTTP containers. A runtime that gets the same keyring as
/// its predecessor resumes them. It is never stored, so Secrets in environment variables are not readable from the disk. A new
/// keyring also tells the runtime that the node has restarted.
pub const RESUME_KEY_VARIABLE: &str = "CORACLE_RUNTIME_RESUME_KEY";
