//! Access to the cluster's key-value service for Wasm guests.
//!
//! ```text
//!  runtime: Client ──► agent.sock ──► agent: serve ──► POST /coracle/v1/keyvalue ──► server
//! ```
//!
//! The [`Client`] sends batches of operations. The agent relays them unchanged, with the node's credentials. All protocol
//! state is in the client and in the store, so a batch can be retried through a restarted agent or another server.

mod client;
pub mod dead_letters;
mod scope;

use bytes::Bytes;
use futures::TryFutureExt;

pub use self::{
    client::{Client, Error, Transport},
    scope::{ANNOTATION, DEFAULT_STORE, NODE_ANNOTATION, Scope, app_store},
};
use crate::{
    protocol::{Fault, RelayKeyValue, Relayed},
    relay::CutOff,
    rpc::Server,
};

/// Serves the clients on the agent's socket. `relay` maps an encoded request to an encoded response, and is cancelled if the
/// client disconnects.
pub fn serve<F>(server: &Server, relay: impl Fn(Bytes) -> F + Send + Sync + 'static)
where
    F: Future<Output = Result<Bytes, CutOff>> + Send + 'static,
{
    server.handle(move |call: RelayKeyValue| {
        relay(call.request).map_ok(|response| Relayed { response }).map_err(Fault::from)
    });
}
