//! Both ends of the relay on the agent's socket.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryFutureExt;
use sqlite_proto::Reply;

use crate::{
    protocol::{Fault, RelaySqlite, Relayed},
    relay::{CutOff, Dispatch, RelayClient},
    rpc::Server,
};

/// Serves the workers on the agent's socket. `relay` maps an encoded request to an encoded response, and is cancelled if the worker
/// disconnects.
pub fn serve<F>(server: &Server, relay: impl Fn(Bytes) -> F + Send + Sync + 'static)
where
    F: Future<Output = Result<Bytes, CutOff>> + Send + 'static,
{
    server.handle(move |call: RelaySqlite| {
        relay(call.request).map_ok(|response| Relayed { response }).map_err(Fault::from)
    });
}

/// Sends an encoded request through the agent.
pub async fn call(agent: Arc<RelayClient>, request: Bytes) -> (Reply, Dispatch) {
    match agent.call(&RelaySqlite { request }).await {
        Ok(response) => (Reply::from_response(response), Dispatch::Sent),
        Err((cause, dispatch)) => (Reply::Unavailable(cause), dispatch),
    }
}
