//! Calls that share a connection.

use std::{convert::Infallible, io, os::fd::OwnedFd, path::PathBuf, sync::Arc};

use net_utils::unix;
use parking_lot::Mutex;
use rustix::net::SocketType;

use super::{
    CallError, Peer,
    envelope::{self, Envelope},
};
use crate::{
    protocol::Call,
    transport::{self, FrameReader, Outbox, PendingCalls, Sender, Socket},
};

/// Bounds the memory that a stalled server can pin.
const QUEUED_MAX: usize = 32_768;

/// Sends concurrent calls on one connection. It connects on demand, and again after the server has restarted.
#[derive(Debug)]
pub struct SharedClient {
    peer: Peer,
    socket: PathBuf,
    connection: Mutex<Option<Arc<Connection>>>,
}

/// Dropping it ends its task.
#[derive(Debug)]
struct Connection {
    requests: Sender,
    calls: Arc<PendingCalls<Envelope>>,
}

impl SharedClient {
    /// Creates a client for the `peer` at `socket`.
    pub fn new(peer: Peer, socket: PathBuf) -> Self {
        Self { peer, socket, connection: Mutex::default() }
    }

    /// Sends `request` with `fds`. Dropping the future does not cancel the call.
    ///
    /// # Errors
    /// A failed connection is [`CallError::Exchange`] for all of its calls, and its cause is logged.
    pub async fn call<C: Call>(&self, request: C, fds: Vec<OwnedFd>) -> Result<C::Response, CallError> {
        let connection = self.connect().map_err(|error| CallError::Connect(self.peer, error))?;
        if connection.requests.queued() >= QUEUED_MAX {
            return Err(CallError::Connect(self.peer, io::Error::other("too many calls are pending")));
        }

        let send = |id| connection.requests.send(envelope::encode(vec![Envelope::request(id, &request)]), fds);
        let response = connection.calls.call(send, |_| {}).await.ok().flatten();
        let aborted = || CallError::Exchange(self.peer, io::ErrorKind::ConnectionAborted.into());
        response.ok_or_else(aborted)?.into_response::<C>(self.peer)
    }

    fn connect(&self) -> io::Result<Arc<Connection>> {
        let mut connection = self.connection.lock();
        if let Some(open) = connection.as_ref().filter(|connection| !connection.calls.is_closed()) {
            return Ok(open.clone());
        }

        let socket = Socket::register_duplex(unix::connect(&self.socket, SocketType::STREAM)?)?;
        let (requests, outbox) = transport::queue();
        let calls = Arc::<PendingCalls<_>>::default();
        tokio::spawn(drive(self.peer, socket, outbox, calls.clone()));
        Ok(connection.insert(Arc::new(Connection { requests, calls })).clone())
    }
}

async fn drive(peer: Peer, socket: Socket, outbox: Outbox, calls: Arc<PendingCalls<Envelope>>) {
    let result = tokio::select! {
        written = outbox.write_to(&socket) => written.map_err(|error| CallError::Exchange(peer, error)),
        Err(error) = receive(peer, &socket, &calls) => Err(error),
    };
    calls.close();

    if let Err(error) = result {
        tracing::debug!(%error, "failed to send calls");
    }
}

async fn receive(peer: Peer, socket: &Socket, calls: &PendingCalls<Envelope>) -> Result<Infallible, CallError> {
    let mut frames = FrameReader::new(socket, peer.limits());
    loop {
        for response in envelope::decode_responses(frames.read().await, peer)? {
            calls.complete(response.id, response);
        }
    }
}
