//! A worker's calls to the agent, which reuse idle connections.

use std::io;

use parking_lot::Mutex;

use super::{
    CallError, Peer,
    client::{decode, encode, exchange},
};
use crate::{protocol::Call, restricted::SharedConnector, transport::Socket};

/// Maximum idle connections. Further concurrent calls close theirs.
const IDLE_MAX: usize = 8;

/// Keeps the restricted connections of one namespace open for later calls. A connection carries one call at a time.
#[derive(Debug)]
pub struct PooledClient {
    agent: SharedConnector,
    namespace: String,
    /// Each stays registered with the runtime of its last call.
    idle: Mutex<Vec<Socket>>,
}

impl PooledClient {
    /// Creates a client for `namespace`. It does not connect yet.
    pub fn new(agent: SharedConnector, namespace: &str) -> Self {
        Self { agent, namespace: namespace.to_owned(), idle: Mutex::default() }
    }

    /// Sends `request` once. Dropping the future cancels the call.
    pub async fn call<C: Call>(&self, request: &C) -> Result<C::Response, CallError> {
        let request = encode(request);
        let (socket, written) = match self.write_to_idle(&request) {
            Some(started) => started,
            None => (self.connect().await.map_err(|error| CallError::Connect(Peer::Agent, error))?, 0),
        };

        let response = exchange(Peer::Agent, &socket, &request[written..]).await;
        if response.is_ok() {
            self.release(socket);
        }
        decode::<C>(Peer::Agent, response)
    }

    async fn connect(&self) -> io::Result<Socket> {
        Socket::register(self.agent.connect(&self.namespace).await?)
    }

    /// Starts sending `request` on an idle connection, and returns that with the number of bytes written.
    ///
    /// A write to a Unix socket fails at once if the peer has closed it. So a restart of the server never leaves a call in doubt
    /// that started after it.
    fn write_to_idle(&self, request: &[u8]) -> Option<(Socket, usize)> {
        loop {
            let socket = self.idle.lock().pop()?;
            if let Ok(socket) = socket.move_to_current_runtime()
                && let Ok(written) = socket.try_send(request, &[])
            {
                return Some((socket, written));
            }
        }
    }

    fn release(&self, socket: Socket) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(socket);
        }
    }
}
