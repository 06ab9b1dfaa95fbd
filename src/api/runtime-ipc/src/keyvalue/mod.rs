//! Access to the cluster's key-value service for Wasm guests.
//!
//! ```text
//!  worker: Client ──► restricted connection ──► agent: serve ──► POST /coracle/v1/keyvalue ──► server
//! ```
//!
//! The [`Client`] sends batches of operations. The agent relays them unchanged, with the node's credentials. All protocol
//! state is in the client and in the store, so a batch can be retried through a restarted agent or another server.

#[cfg(target_os = "linux")]
mod agent;
mod client;
pub mod dead_letters;

#[cfg(target_os = "linux")]
pub use self::agent::serve;
pub use self::client::{Client, Error, Transport};
