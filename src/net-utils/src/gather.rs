//! Writes that come close together leave together.
//!
//! On a busy connection with many requests under way each answer would be a system call and a record of its own. So what is written
//! waits until those who are about to write have had their turn; where nobody is, that is at once.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// How much is gathered at most.
const BYTES_MAX: usize = 32 << 10;

/// A stream that gathers what is written to it.
pub struct Gather<T> {
    stream: BufWriter<T>,
    turn: Turn,
}

/// Whether others have had their turn since something was written.
enum Turn {
    Ours,
    Others(Pin<Box<dyn Future<Output = ()> + Send>>),
    Over,
}

impl<T: AsyncWrite> Gather<T> {
    /// Above `stream`.
    pub fn new(stream: T) -> Self {
        Self { stream: BufWriter::with_capacity(BYTES_MAX, stream), turn: Turn::Ours }
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for Gather<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Gather<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if matches!(self.turn, Turn::Ours) && !self.stream.buffer().is_empty() {
            self.turn = Turn::Others(Box::pin(tokio::task::yield_now()));
        }
        if let Turn::Others(turn) = &mut self.turn {
            ready!(turn.as_mut().poll(context));
            self.turn = Turn::Over;
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.turn = Turn::Ours;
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
    async fn what_is_written_in_the_same_moment_leaves_together() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let mut near = Gather::new(near);
        near.write_all(b"one ").await.unwrap();
        let waits = poll_fn(|context| Poll::Ready(Pin::new(&mut near).poll_flush(context).is_pending())).await;
        assert!(waits, "others have their turn");
        near.write_all(b"two").await.unwrap();
        near.flush().await.unwrap();
        let mut read = [0; 16];
        assert_eq!(far.read(&mut read).await.unwrap(), 7);
    }
}
