//! Calls the agent's relays over restricted connections.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{CUT_OFF_TTL, CutOff, Dispatch};
use crate::{
    protocol::{Call, FaultCode, Relayed},
    restricted::SharedConnector,
    rpc::{CallError, PooledClient},
};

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

    /// Sends `request` once. Returns the server's encoded response, or the cause of the failure.
    pub(crate) async fn call<C: Call<Response = Relayed>>(&self, request: &C) -> Result<Bytes, (String, Dispatch)> {
        let cut_off_at = *self.cut_off_at.lock();
        if cut_off_at.is_some_and(|at| at.elapsed() < CUT_OFF_TTL) {
            return Err((CutOff.to_string(), Dispatch::CutOff));
        }

        let error = match self.agent.call(request).await {
            Ok(relayed) => return Ok(relayed.response),
            Err(error) => error,
        };
        let dispatch = match &error {
            CallError::Exchange(..) => Dispatch::Sent,
            CallError::Fault(fault) if fault.code() == FaultCode::CutOff => {
                *self.cut_off_at.lock() = Some(Instant::now());
                Dispatch::CutOff
            }
            _ => Dispatch::Unsent,
        };
        Err((error.to_string(), dispatch))
    }
}
