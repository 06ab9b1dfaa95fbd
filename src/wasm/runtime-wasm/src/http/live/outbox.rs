//! The output that waits for one client, and the memory of its connection.
//!
//! Adding output never waits. A client that is too far behind is disconnected instead, so it delays no other.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use grip::{events::Close, publish::Response};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::memory::MemoryBudget;

/// The limit on the output that waits for one client.
pub(super) const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Smaller messages are joined up to this size, and share a write.
const BATCH_BYTES_MAX: usize = 16 << 10;
/// The memory of an idle connection, with room for a few messages.
const BASE_BYTES: usize = 4 << 10;
/// Further memory is charged in steps of this size, so that ordinary messages do not reach the container's ledger.
const STEP_BYTES: usize = 1 << 10;
/// Held connections leave this much to ordinary ones.
const HEADROOM_BYTES: u64 = 1 << 20;
/// An empty queue with more slots releases them.
const IDLE_SLOTS_MAX: usize = 8;

/// The reason why a client gets no further output.
#[derive(Debug, Clone)]
pub(super) enum End {
    /// The replica is stopping.
    Restart,
    /// The client may have missed a message.
    Interrupted,
    /// The guest, a publisher or the client closes the connection.
    Close(Arc<Close>),
    /// The connection ends without a close frame.
    Disconnect,
    /// A long poll has its response.
    Response(Arc<Response>),
}

/// The uses of memory that the owner of an outbox reports.
#[derive(Clone, Copy)]
pub(super) enum Usage {
    /// The request's headers, and the metadata.
    Request,
    Subscriptions,
    /// An incoming message.
    Input,
}

pub(super) struct Outbox {
    budget: Arc<MemoryBudget>,
    state: Mutex<State>,
}

struct State {
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// The sum of [`Queued::cost`].
    queued_cost: usize,
    /// By [`Usage`].
    usage: [usize; 3],
    charged: usize,
    end: Option<End>,
    writer: Option<Waker>,
    written_at: Instant,
}

struct Queued {
    bytes: Bytes,
    /// The slot, and this client's share of bytes that other clients have too.
    cost: usize,
}

impl Outbox {
    /// Returns `None` if the container has no memory for another held connection.
    pub fn new(budget: Arc<MemoryBudget>) -> Option<Self> {
        let mut state = State {
            queue: VecDeque::new(),
            queued_bytes: 0,
            queued_cost: 0,
            usage: [0; _],
            charged: 0,
            end: None,
            writer: None,
            written_at: Instant::now(),
        };
        // Admission also leaves room for the messages of the connections that are held already.
        let has_room = budget.connection_room() > 2 * HEADROOM_BYTES;
        (has_room && state.charge(&budget)).then(|| Self { budget, state: Mutex::new(state) })
    }

    /// Sets the memory of one use. Returns `false` if the container has no room for it.
    pub fn set_usage(&self, usage: Usage, bytes: usize) -> bool {
        let mut state = self.state.lock();
        state.usage[usage as usize] = bytes;
        state.charge(&self.budget)
    }

    /// Adds output that is for this client alone.
    pub fn send(&self, bytes: Bytes) {
        if let Some(writer) = self.push(bytes, 1) {
            writer.wake();
        }
    }

    /// Adds output that `recipients` clients share. The caller must wake the returned task.
    pub fn push(&self, bytes: Bytes, recipients: usize) -> Option<Waker> {
        let mut state = self.state.lock();
        if state.end.is_some() || bytes.is_empty() {
            return None;
        }

        let cost = size_of::<Queued>() + bytes.len() / recipients;
        state.queued_bytes += bytes.len();
        state.queued_cost += cost;
        state.queue.push_back(Queued { bytes, cost });
        if state.queued_bytes > QUEUE_BYTES_MAX || !state.charge(&self.budget) {
            state.queue = VecDeque::new();
            state.queued_cost = 0;
            state.end = Some(End::Interrupted);
            state.charge(&self.budget);
        }
        state.writer.take()
    }

    /// Ends the output after what is queued, unless it has ended before.
    pub fn close(&self, end: End) {
        if let Some(writer) = self.push_end(end) {
            writer.wake();
        }
    }

    /// Like [`Self::close`], and the caller must wake the returned task.
    pub fn push_end(&self, end: End) -> Option<Waker> {
        let mut state = self.state.lock();
        state.end.get_or_insert(end);
        state.writer.take()
    }

    pub fn end(&self) -> Option<End> {
        self.state.lock().end.clone()
    }

    /// Returns when output was last taken.
    pub fn written_at(&self) -> Instant {
        self.state.lock().written_at
    }

    /// Takes the next whole messages, or returns the end. Only one task may call this. It is cancel safe.
    pub async fn next(&self) -> Result<Bytes, End> {
        poll_fn(|context| {
            let mut state = self.state.lock();
            // The previous batch stays charged until its writer is back.
            state.charge(&self.budget);
            if let Some(batch) = state.take_batch() {
                return Poll::Ready(Ok(batch));
            }

            state.writer = Some(context.waker().clone());
            state.end.clone().map_or(Poll::Pending, |end| Poll::Ready(Err(end)))
        })
        .await
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.budget.resize_connection(self.state.get_mut().charged as u64, 0);
    }
}

impl State {
    /// Adjusts the charge. Returns `false` if it would have to grow, and cannot.
    fn charge(&mut self, budget: &MemoryBudget) -> bool {
        let variable = self.queued_cost + self.usage[Usage::Input as usize];
        let fixed = self.usage[Usage::Request as usize] + self.usage[Usage::Subscriptions as usize];
        let needed = BASE_BYTES + fixed + variable / STEP_BYTES * STEP_BYTES;
        if needed > self.charged && (needed - self.charged) as u64 + HEADROOM_BYTES > budget.connection_room() {
            return false;
        }

        if needed != self.charged {
            budget.resize_connection(std::mem::replace(&mut self.charged, needed) as u64, needed as u64);
        }
        true
    }

    fn take_batch(&mut self) -> Option<Bytes> {
        let mut batch = self.pop(usize::MAX)?;
        if self.queue.front().is_some_and(|next| batch.len() + next.bytes.len() <= BATCH_BYTES_MAX) {
            let mut joined = BytesMut::with_capacity(BATCH_BYTES_MAX.min(batch.len() + self.queued_bytes));
            joined.extend_from_slice(&batch);
            while let Some(next) = self.pop(BATCH_BYTES_MAX - joined.len()) {
                joined.extend_from_slice(&next);
            }
            batch = joined.freeze();
        }

        if self.queue.is_empty() && self.queue.capacity() > IDLE_SLOTS_MAX {
            self.queue = VecDeque::new();
        }
        self.written_at = Instant::now();
        Some(batch)
    }

    /// Removes the first message, unless it has more than `bytes_max` bytes.
    fn pop(&mut self, bytes_max: usize) -> Option<Bytes> {
        let Queued { bytes, cost } = self.queue.pop_front_if(|first| first.bytes.len() <= bytes_max)?;
        self.queued_bytes -= bytes.len();
        self.queued_cost -= cost;
        Some(bytes)
    }
}
