//! A bounded buffer from a request's body to a mirror. The sender never waits.

use std::{
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::proxy::ProxyError;

/// A mirror that falls further behind the original fails.
const MAX_LAG_BYTES: usize = 1024 * 1024;

#[derive(Default)]
struct Buffer {
    /// A copy, because a small chunk can keep a whole read buffer alive.
    data: Vec<u8>,
    is_complete: bool,
    has_failed: bool,
    receiver: Option<Waker>,
}

/// Dropping it before the last chunk fails the receiver.
pub struct Sender(Arc<Mutex<Buffer>>);

pub struct Receiver(Arc<Mutex<Buffer>>);

pub fn channel() -> (Sender, Receiver) {
    let buffer = Arc::<Mutex<Buffer>>::default();
    (Sender(buffer.clone()), Receiver(buffer))
}

impl Sender {
    /// Returns false if the receiver has been dropped or is too far behind. The sender must then be dropped.
    pub fn send(&self, data: &[u8], is_last: bool) -> bool {
        let mut buffer = self.0.lock();
        if Arc::strong_count(&self.0) == 1 || buffer.data.len() + data.len() > MAX_LAG_BYTES {
            return false;
        }
        buffer.data.extend_from_slice(data);
        buffer.is_complete = is_last;
        buffer.wake();
        true
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let mut buffer = self.0.lock();
        if !buffer.is_complete {
            buffer.data = Vec::new();
            buffer.has_failed = true;
            buffer.wake();
        }
    }
}

impl Receiver {
    /// Returns all buffered data, and `None` at the end of the body.
    pub fn poll_receive(&self, cx: &Context<'_>) -> Poll<Option<Result<Bytes, ProxyError>>> {
        let mut buffer = self.0.lock();
        if buffer.has_failed {
            return Poll::Ready(Some(Err(ProxyError::InvalidBody)));
        }
        if !buffer.data.is_empty() {
            return Poll::Ready(Some(Ok(mem::take(&mut buffer.data).into())));
        }
        if buffer.is_complete {
            return Poll::Ready(None);
        }
        buffer.receiver = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Buffer {
    fn wake(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            receiver.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(receiver: &Receiver) -> Poll<Option<Result<Bytes, ProxyError>>> {
        receiver.poll_receive(&Context::from_waker(Waker::noop()))
    }

    #[test]
    fn complete_body_outlives_the_sender() {
        let (sender, receiver) = channel();
        assert_eq!(receive(&receiver), Poll::Pending);

        assert!(sender.send(b"a", false) && sender.send(b"b", true));
        drop(sender);

        assert_eq!(receive(&receiver), Poll::Ready(Some(Ok("ab".into()))));
        assert_eq!(receive(&receiver), Poll::Ready(None));
    }

    #[test]
    fn lagging_receiver_fails() {
        let (sender, receiver) = channel();

        assert!(sender.send(&vec![0; MAX_LAG_BYTES], false));
        assert!(!sender.send(b"a", true));
        drop(sender);

        assert_eq!(receive(&receiver), Poll::Ready(Some(Err(ProxyError::InvalidBody))));
    }
}
