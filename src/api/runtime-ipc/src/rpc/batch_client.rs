//! Calls that share a connection.

use std::{collections::HashMap, convert::Infallible, io, path::PathBuf};

use parking_lot::Mutex;
use tokio::{
    io::AsyncWriteExt,
    net::{
        UnixStream,
        unix::{ReadHalf, WriteHalf},
    },
    sync::{Notify, oneshot},
};

use super::{
    CallError, Peer,
    frame::{self, Envelope, Frame},
};
use crate::protocol::Call;

/// Bounds the memory that a stalled server can pin.
const PENDING_MAX: usize = 32_768;

/// Sends concurrent calls in batches. It connects on demand, and makes progress only while [`BatchClient::run`] is polled.
#[derive(Debug)]
pub struct BatchClient {
    peer: Peer,
    socket: PathBuf,
    state: Mutex<State>,
    queued: Notify,
}

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    unsent: Vec<Envelope>,
    pending: HashMap<u64, oneshot::Sender<Envelope>>,
}

impl BatchClient {
    /// Creates a client for the `peer` at `socket`.
    pub fn new(peer: Peer, socket: PathBuf) -> Self {
        Self { peer, socket, state: Mutex::default(), queued: Notify::new() }
    }

    /// Sends `request`. Dropping the future does not cancel the call.
    ///
    /// # Errors
    /// A failed connection is [`CallError::Exchange`] for all of its calls, and [`BatchClient::run`] logs the cause.
    pub async fn call<C: Call>(&self, request: C) -> Result<C::Response, CallError> {
        let response = self.enqueue(request)?.await;
        let aborted = |_| CallError::Exchange(self.peer, io::ErrorKind::ConnectionAborted.into());
        response.map_err(aborted)?.into_response::<C>(self.peer)
    }

    fn enqueue(&self, request: impl Call) -> Result<oneshot::Receiver<Envelope>, CallError> {
        let mut state = self.state.lock();
        if state.pending.len() >= PENDING_MAX {
            return Err(CallError::Connect(self.peer, io::Error::other("too many calls are pending")));
        }

        let id = state.next_id;
        let (sender, receiver) = oneshot::channel();
        state.next_id += 1;
        state.pending.insert(id, sender);
        state.unsent.push(Envelope::request(id, &request));
        if state.unsent.len() == 1 {
            self.queued.notify_one();
        }
        Ok(receiver)
    }

    /// Drives the connection until the future is dropped.
    pub async fn run(&self) {
        loop {
            self.wait_for_requests().await;
            let Err(error) = self.exchange().await;
            tracing::debug!(%error, "failed to send calls");
            *self.state.lock() = State::default();
        }
    }

    async fn wait_for_requests(&self) {
        while self.state.lock().unsent.is_empty() {
            self.queued.notified().await;
        }
    }

    async fn exchange(&self) -> Result<Infallible, CallError> {
        let mut stream =
            UnixStream::connect(&self.socket).await.map_err(|error| CallError::Connect(self.peer, error))?;
        let (reader, writer) = stream.split();
        tokio::select! {
            failed = self.send(writer) => failed.map_err(|error| CallError::Exchange(self.peer, error)),
            failed = self.receive(reader) => failed,
        }
    }

    async fn send(&self, mut writer: WriteHalf<'_>) -> io::Result<Infallible> {
        loop {
            self.wait_for_requests().await;
            // Other callers that are runnable, such as the probes of this timer tick, join the batch meanwhile.
            tokio::task::yield_now().await;

            let requests = std::mem::take(&mut self.state.lock().unsent);
            writer.write_all(&frame::encode(requests)).await?;
        }
    }

    async fn receive(&self, mut reader: ReadHalf<'_>) -> Result<Infallible, CallError> {
        loop {
            let frame = Frame::read(&mut reader, self.peer).await;
            let responses = frame.map_err(|error| CallError::Exchange(self.peer, error))?.into_responses(self.peer)?;

            let mut state = self.state.lock();
            for response in responses {
                if let Some(sender) = state.pending.remove(&response.id) {
                    // The caller may have timed out.
                    let _ = sender.send(response);
                }
            }
            if state.pending.is_empty() {
                state.pending.shrink_to(256);
            }
        }
    }
}
