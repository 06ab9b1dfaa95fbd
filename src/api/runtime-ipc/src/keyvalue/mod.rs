//! Access to the cluster's key-value service for Wasm guests.
//!
//! ```text
//!  runtime: Client ──► Unix socket ──► agent: serve ──► POST /coracle/v1/keyvalue ──► server
//! ```
//!
//! The [`Client`] sends batches of operations, each on a connection of its own. The agent relays them unchanged, with
//! the node's credentials. All protocol state is in the client and in the store, so a batch can be retried through a
//! restarted agent or another server. Only the socket's owner can connect to it.

mod client;
mod socket;

pub use self::{
    client::{Client, Error},
    socket::{SOCKET, serve},
};
