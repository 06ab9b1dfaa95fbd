//! A worker's calls to the agent, which reuse idle connections.

use std::{
    io::{self, Write},
    os::unix::net::UnixStream as StdStream,
};

use parking_lot::Mutex;
use tokio::{io::AsyncWriteExt, net::UnixStream};

use super::{
    CallError, Peer,
    client::{decode, encode},
    frame::Frame,
};
use crate::{
    protocol::Call,
    restricted::{self, SharedConnector},
};

/// Maximum idle connections. Further concurrent calls close theirs.
const IDLE_MAX: usize = 8;

/// Keeps the restricted connections of one namespace open for later calls. A connection carries one call at a time.
#[derive(Debug)]
pub struct PooledClient {
    agent: SharedConnector,
    namespace: String,
    /// Not registered with an executor, because the next caller may run on another one.
    idle: Mutex<Vec<StdStream>>,
}

impl PooledClient {
    /// Creates a client for `namespace`. It does not connect yet.
    pub fn new(agent: SharedConnector, namespace: &str) -> Self {
        Self { agent, namespace: namespace.to_owned(), idle: Mutex::default() }
    }

    /// Sends `request` once. Dropping the future cancels the call.
    pub async fn call<C: Call>(&self, request: &C) -> Result<C::Response, CallError> {
        let request = encode(request);
        let (stream, written) = match self.write_to_idle(&request) {
            Some((stream, written)) => (UnixStream::from_std(stream), written),
            None => (Ok(restricted::connect(&*self.agent, &self.namespace).await?), 0),
        };

        let exchange = async {
            let mut stream = stream?;
            stream.write_all(&request[written..]).await?;
            let response = Frame::read(&mut stream, Peer::Agent).await?;
            self.release(stream)?;
            Ok(response)
        };
        decode::<C>(Peer::Agent, exchange.await)
    }

    /// Starts sending `request` on an idle connection, and returns that with the number of bytes written.
    ///
    /// A write to a Unix socket fails at once if the peer has closed it. So a restart of the server never leaves a call in doubt
    /// that started after it.
    fn write_to_idle(&self, request: &[u8]) -> Option<(StdStream, usize)> {
        loop {
            let mut stream = self.idle.lock().pop()?;
            if let Ok(written) = stream.write(request) {
                return Some((stream, written));
            }
        }
    }

    fn release(&self, stream: UnixStream) -> io::Result<()> {
        let stream = stream.into_std()?;
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(stream);
        }
        Ok(())
    }
}
