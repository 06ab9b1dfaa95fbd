//! The kubelet's end of the probe socket.

use std::{collections::HashMap, convert::Infallible, io, path::PathBuf};

use parking_lot::Mutex;
use prost::Message;
use tokio::{
    net::{
        UnixStream,
        unix::{ReadHalf, WriteHalf},
    },
    sync::{Notify, oneshot},
};

use super::{BATCH_BYTES_MAX, Batch, Entry, Request, Response};
use crate::frame::{read_frame, write_frame};

/// Bounds the memory that a stalled runtime can pin.
const PENDING_MAX: usize = 32_768;

/// Sends probes to the runtime. It connects on demand, and makes progress only while [`Client::run`] is polled.
#[derive(Debug)]
pub struct Client {
    path: PathBuf,
    state: Mutex<State>,
    queued: Notify,
}

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    unsent: Vec<Entry>,
    pending: HashMap<u64, oneshot::Sender<Response>>,
}

impl Client {
    /// Creates a client for the socket at `path`.
    pub fn new(path: PathBuf) -> Self {
        Self { path, state: Mutex::default(), queued: Notify::new() }
    }

    /// Runs a probe. Returns `None` if the runtime is unreachable.
    pub async fn probe(&self, request: Request) -> Option<Response> {
        self.enqueue(request)?.await.ok()
    }

    fn enqueue(&self, request: Request) -> Option<oneshot::Receiver<Response>> {
        let mut state = self.state.lock();
        if state.pending.len() >= PENDING_MAX {
            return None;
        }

        let (id, (sender, receiver)) = (state.next_id, oneshot::channel());
        state.next_id += 1;
        state.pending.insert(id, sender);
        state.unsent.push(Entry { id, request: Some(request), response: None });
        if state.unsent.len() == 1 {
            self.queued.notify_one();
        }
        Some(receiver)
    }

    /// Drives the connection until the future is dropped.
    pub async fn run(&self) {
        loop {
            self.wait_for_requests().await;
            let Err(error) = self.exchange().await;
            tracing::debug!(%error, "failed to send probes to the runtime");
            *self.state.lock() = State::default();
        }
    }

    async fn wait_for_requests(&self) {
        while self.state.lock().unsent.is_empty() {
            self.queued.notified().await;
        }
    }

    async fn exchange(&self) -> io::Result<Infallible> {
        let mut stream = UnixStream::connect(&self.path).await?;
        let (reader, writer) = stream.split();
        tokio::select! {
            failed = self.send(writer) => failed,
            failed = self.receive(reader) => failed,
        }
    }

    async fn send(&self, mut writer: WriteHalf<'_>) -> io::Result<Infallible> {
        loop {
            self.wait_for_requests().await;
            // The other probes of this timer tick are runnable, and join the batch meanwhile.
            tokio::task::yield_now().await;

            let entries = std::mem::take(&mut self.state.lock().unsent);
            write_frame(&mut writer, &Batch { entries }.encode_to_vec()).await?;
        }
    }

    async fn receive(&self, mut reader: ReadHalf<'_>) -> io::Result<Infallible> {
        loop {
            let batch = Batch::decode(read_frame(&mut reader, BATCH_BYTES_MAX).await?)?;
            let mut state = self.state.lock();
            for Entry { id, response, .. } in batch.entries {
                if let Some(sender) = state.pending.remove(&id) {
                    // The caller may have timed out.
                    let _ = sender.send(response.unwrap_or_default());
                }
            }
            if state.pending.is_empty() {
                state.pending.shrink_to(256);
            }
        }
    }
}
