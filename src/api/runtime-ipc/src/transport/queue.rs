//! The frames that wait to be written to one socket.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
};

use tokio::sync::mpsc;

use super::Socket;

/// Frames without descriptors are joined up to this size.
const BATCH_BYTES_MAX: usize = 64 << 10;

struct Queued {
    frame: Vec<u8>,
    fds: Vec<OwnedFd>,
    _counted: Arc<()>,
}

/// Creates an unbounded queue. A caller that could overrun its peer checks [`Sender::queued`].
pub fn queue() -> (Sender, Outbox) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Sender { queue: sender, counter: Arc::default() }, Outbox(receiver))
}

/// Queues frames from any thread.
#[derive(Debug)]
pub struct Sender {
    queue: mpsc::UnboundedSender<Queued>,
    /// Each queued frame holds a reference.
    counter: Arc<()>,
}

impl Sender {
    /// Queues a frame.
    ///
    /// # Errors
    /// Fails once the [`Outbox`] has been dropped.
    pub fn send(&self, frame: Vec<u8>, fds: Vec<OwnedFd>) -> io::Result<()> {
        let queued = Queued { frame, fds, _counted: self.counter.clone() };
        self.queue.send(queued).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Returns the number of frames that wait for the socket.
    pub fn queued(&self) -> usize {
        Arc::strong_count(&self.counter) - 1
    }
}

/// The receiving end of a [`queue`].
pub struct Outbox(mpsc::UnboundedReceiver<Queued>);

impl Outbox {
    /// Writes the frames in order, until the [`Sender`] is dropped.
    ///
    /// # Errors
    /// Fails if the peer has closed the socket.
    pub async fn write_to(mut self, socket: &Socket) -> io::Result<()> {
        while let Some(first) = self.0.recv().await {
            // Other senders that are runnable, such as the probes of this timer tick, join the batch meanwhile.
            tokio::task::yield_now().await;

            let mut batch = Vec::new();
            let mut next = Some(first);
            while let Some(queued) = next {
                if queued.fds.is_empty() && batch.len() + queued.frame.len() <= BATCH_BYTES_MAX {
                    batch.extend_from_slice(&queued.frame);
                } else {
                    socket.send(&std::mem::take(&mut batch), &[]).await?;
                    socket.send(&queued.frame, &Vec::from_iter(queued.fds.iter().map(AsFd::as_fd))).await?;
                }
                next = self.0.try_recv().ok();
            }
            socket.send(&batch, &[]).await?;
        }
        Ok(())
    }
}
