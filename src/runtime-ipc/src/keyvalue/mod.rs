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
mod message;
mod socket;

pub use self::{
    client::{Client, Error},
    message::{
        Action, BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, BUCKET_BYTES_MAX, Failure, KEY_BYTES_MAX, KeyPage, List,
        MESSAGE_BYTES_MAX, Operation, Outcome, Output, PATH, Reason, Reply, Request, Response, Results, Session, Swap,
        VALUE_BYTES_MAX,
    },
    socket::{SOCKET, serve},
};
