//! Write coalescing for multiplexed connections.
//!
//! On a connection with many requests in flight, each response would otherwise cost its own syscall and TLS record. A
//! flush therefore yields to the scheduler once, so that other ready tasks can add their writes first. If no task is
//! ready, it proceeds immediately.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Capacity of the write buffer.
const BUFFER_BYTES: usize = 32 << 10;

/// A buffered stream that yields once before each flush, to batch writes from concurrent tasks.
pub struct CoalescingStream<T> {
    stream: BufWriter<T>,
    state: FlushState,
}

/// Progress of the yield that precedes a flush.
enum FlushState {
    Idle,
    Yielding(Pin<Box<dyn Future<Output = ()> + Send>>),
    Flushing,
}

impl<T: AsyncWrite> CoalescingStream<T> {
    /// Wraps `stream`.
    pub fn new(stream: T) -> Self {
        Self { stream: BufWriter::with_capacity(BUFFER_BYTES, stream), state: FlushState::Idle }
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if matches!(self.state, FlushState::Idle) && !self.stream.buffer().is_empty() {
            self.state = FlushState::Yielding(Box::pin(tokio::task::yield_now()));
        }
        if let FlushState::Yielding(state) = &mut self.state {
            ready!(state.as_mut().poll(context));
            self.state = FlushState::Flushing;
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.state = FlushState::Idle;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn writes_before_flush_completes_are_coalesced() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let mut near = CoalescingStream::new(near);
        near.write_all(b"one ").await.unwrap();
        let yielded = poll_fn(|context| Poll::Ready(Pin::new(&mut near).poll_flush(context).is_pending())).await;
        assert!(yielded, "the first flush yields");
        near.write_all(b"two").await.unwrap();
        near.flush().await.unwrap();
        let mut read = [0; 16];
        assert_eq!(far.read(&mut read).await.unwrap(), 7);
    }
}
