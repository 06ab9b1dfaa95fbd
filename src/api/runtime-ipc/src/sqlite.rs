//! Access to the page store of replicated SQLite databases for Wasm guests.
//!
//! ```text
//!  worker: call ──► restricted connection ──► agent: serve ──► POST /coracle/v1/sqlite ──► server
//! ```
//!
//! The agent relays each request unchanged, with the node's credentials, and holds no state.

#[cfg(target_os = "linux")]
mod agent;

#[cfg(target_os = "linux")]
pub use self::agent::{call, serve};
