//! Coracle's own Unix socket protocols between the agent and the runtime, for the things that CRI does not cover.
//!
//! ```text
//!   kube-proxy ── HandoffClient ─► unix socket ──► HandoffListener ── runtime
//!   agent ── mesh::serve ────────► unix socket ◄── mesh::prepare ───── runtime
//!   agent ── keyvalue::serve ────► unix socket ◄── keyvalue::Client ── runtime
//!   kubelet ── probe::Client ────► unix socket ──► probe::Listener ─── runtime
//!   kubelet ── Listener ─────────► unix socket ◄── DeferredVolumes ─── runtime
//! ```
//!
//! [`handoff`] passes an accepted connection to the runtime as a file descriptor. [`mesh`] lets the runtime request a
//! route to a Pod on another node before a Wasm guest connects to it. [`keyvalue`] carries the guests' key-value
//! operations to the servers. [`probe`] runs probes of HTTP components in batches. [`service_env`] has no socket, and extends
//! CRI's `CreateContainer` instead, as does [`storage_limits`]. [`deferred_files`] creates a container's files on first use.

pub mod deferred_files;
mod frame;
pub mod handoff;
pub mod keyvalue;
pub mod mesh;
pub mod probe;
pub mod service_env;
pub mod storage_limits;
