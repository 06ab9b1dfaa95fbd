//! The bounded queue of capsules in front of a tunnel stream.

use std::{io, mem};

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::Notify,
};

use crate::capsule::Capsule;

/// Holds encoded capsules in one buffer, so that everything queued during a write goes out in the next one. Like a router, it drops
/// datagrams when it is full and never blocks the sender.
#[derive(Debug)]
pub struct SendQueue {
    capacity_bytes: usize,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    buffer: BytesMut,
    is_closed: bool,
}

impl SendQueue {
    /// The last datagram that is accepted may exceed `capacity_bytes`.
    pub fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, state: Mutex::default(), changed: Notify::new() }
    }

    /// Control capsules are accepted even if the queue is full. Their senders bound them.
    pub fn push(&self, capsule: Capsule<'_>) {
        let mut state = self.state.lock();
        let is_full = state.buffer.len() >= self.capacity_bytes && matches!(capsule, Capsule::Datagram(_));
        if !state.is_closed && !is_full {
            capsule.encode(&mut state.buffer);
            self.changed.notify_one();
        }
    }

    pub fn clear(&self) {
        self.state.lock().buffer = BytesMut::new();
    }

    /// Rejects further capsules. Those already queued are still written.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Writes capsules to `stream` until the queue is closed and empty, then shuts the stream down.
    pub async fn write_all(&self, mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            let (batch, is_closed) = {
                let mut state = self.state.lock();
                (mem::take(&mut state.buffer), state.is_closed)
            };

            if !batch.is_empty() {
                stream.write_all(&batch).await?;
                stream.flush().await?;
            } else if is_closed {
                return stream.shutdown().await;
            } else {
                self.changed.notified().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_queue_drops_datagrams_but_not_control_capsules() {
        let queue = SendQueue::new(8);
        for payload in [b"a", b"b", b"c"] {
            queue.push(Capsule::Datagram(payload));
        }
        queue.push(Capsule::Keepalive);
        queue.close();
        queue.push(Capsule::Keepalive);

        let mut written = Vec::new();
        queue.write_all(&mut written).await.expect("write to memory");

        assert_eq!(written, b"\x00\x02\x00a\x00\x02\x00b\x17\x00");
    }
}
