//! Carries guests' key-value, SQLite and topic requests from a worker to the agent.
//!
//! ```text
//!  worker: RelayClient ──► restricted connection ──► agent: serve ──► POST /coracle/v1/keyvalue or sqlite ──► server
//! ```
//!
//! The agent relays each request unchanged, with the node's credentials, and holds no state. Topics are the exception: see
//! [`topic_log::NodeBroker`].

#![forbid(unsafe_code)]

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use guest_data_client::{Dispatch, keyvalue};
use parking_lot::Mutex;
use runtime_ipc::{
    protocol::{Call, Fault, FaultCode, RelayKeyValue, RelaySqlite, RelayTopics, Relayed},
    restricted::SharedConnector,
    rpc::{CallError, PooledClient, Server},
};
use tokio::time::Instant;

/// How long [`CutOff`] is cached, so that a guest that retries in a loop does not load the agent.
const CUT_OFF_TTL: Duration = Duration::from_millis(100);

/// The agent has not sent a request, because the servers have been unavailable for longer than a failover takes.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("this node cannot reach a server that has a quorum")]
pub struct CutOff;

/// Serves the calls `C` on the agent's socket. `relay` maps an encoded request to an encoded response, and is cancelled if the worker
/// disconnects.
pub fn serve<C, F>(server: &Server, relay: impl Fn(C) -> F + Send + Sync + 'static)
where
    C: Call<Response = Relayed>,
    F: Future<Output = Result<Bytes, CutOff>> + Send + 'static,
{
    server.handle(move |call: C| {
        relay(call).map_ok(|response| Relayed { response }).map_err(|error| Fault::new(FaultCode::CutOff, error))
    });
}

/// Creates a key-value client with a cache, which reaches the servers through the agent. It does not connect yet.
pub fn key_value_client(agent: SharedConnector, namespace: &str) -> keyvalue::Client {
    let relay = Arc::new(RelayClient::new(agent, namespace));
    keyvalue::Client::new(Arc::new(move |request| relay.clone().key_value(request).boxed()), namespace).with_cache()
}

/// A client of the agent's relays.
#[derive(Debug)]
pub struct RelayClient {
    agent: PooledClient,
    /// When the agent last returned [`CutOff`].
    cut_off_at: Mutex<Option<Instant>>,
}

impl RelayClient {
    /// Creates a client for `namespace`. It does not connect yet.
    pub fn new(agent: SharedConnector, namespace: &str) -> Self {
        Self { agent: PooledClient::new(agent, namespace), cut_off_at: Mutex::default() }
    }

    /// Sends an encoded request to the page store once.
    pub async fn sqlite(self: Arc<Self>, request: Bytes) -> (sqlite_proto::Reply, Dispatch) {
        let (response, dispatch) = self.call(&RelaySqlite { request }).await;
        (response.map_or_else(sqlite_proto::Reply::Unavailable, sqlite_proto::Reply::from_response), dispatch)
    }

    /// Sends a call on an app's topics once.
    pub async fn topics(self: Arc<Self>, request: topic_log::Request) -> topic_log::Reply {
        let (response, _) = self.call(&RelayTopics { request }).await;
        response.map_or_else(topic_log::Reply::Unavailable, topic_log::Reply::from_response)
    }

    async fn key_value(self: Arc<Self>, request: Bytes) -> (keyvalue_proto::Reply, Dispatch) {
        let (response, dispatch) = self.call(&RelayKeyValue { request }).await;
        (response.map_or_else(keyvalue_proto::Reply::Unavailable, keyvalue_proto::Reply::from_response), dispatch)
    }

    /// Returns the server's encoded response, or the cause of the failure.
    async fn call<C: Call<Response = Relayed>>(&self, request: &C) -> (Result<Bytes, String>, Dispatch) {
        let cut_off_at = *self.cut_off_at.lock();
        if cut_off_at.is_some_and(|at| at.elapsed() < CUT_OFF_TTL) {
            return (Err(CutOff.to_string()), Dispatch::CutOff);
        }

        let result = self.agent.call(request).await;
        let dispatch = match &result {
            Ok(_) | Err(CallError::Exchange(..)) => Dispatch::Sent,
            Err(CallError::Fault(fault)) if fault.code() == FaultCode::CutOff => {
                *self.cut_off_at.lock() = Some(Instant::now());
                Dispatch::CutOff
            }
            Err(_) => Dispatch::Unsent,
        };
        (result.map(|relayed| relayed.response).map_err(|error| error.to_string()), dispatch)
    }
}
