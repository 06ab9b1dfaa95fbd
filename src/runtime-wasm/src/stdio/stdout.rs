//! A [`Console`]'s stdout or stderr as a WASI stream.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use cri::log::{LogGuard, Stream, WRITE_BYTES_MAX};
use tokio::io::AsyncWrite;
use wasmtime_wasi::{
    cli::{IsTerminal, StdoutStream},
    p2::{OutputStream, Pollable, StreamResult},
};

use super::Console;

/// Writes complete at once, so nothing is buffered or lost when the instance is dropped.
#[derive(Debug)]
pub(super) struct ConsoleOutput {
    console: Arc<Console>,
    stream: Stream,
    /// Keeps the log open from the stream's first write until the guest drops it.
    log: Option<LogGuard>,
}

impl ConsoleOutput {
    pub fn new(console: Arc<Console>, stream: Stream) -> Self {
        Self { console, stream, log: None }
    }

    fn append(&mut self, bytes: &[u8]) {
        self.log.get_or_insert_with(|| self.console.log.hold());
        self.console.write(self.stream, bytes);
    }
}

impl IsTerminal for ConsoleOutput {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdoutStream for ConsoleOutput {
    fn async_stream(&self) -> Box<dyn AsyncWrite + Send + Sync> {
        Box::new(Self::new(self.console.clone(), self.stream))
    }

    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(Self::new(self.console.clone(), self.stream))
    }
}

impl OutputStream for ConsoleOutput {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        // wasmtime does not enforce the size that `check_write` returned.
        bytes.chunks(WRITE_BYTES_MAX).for_each(|chunk| self.append(chunk));
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(WRITE_BYTES_MAX)
    }
}

#[async_trait::async_trait]
impl Pollable for ConsoleOutput {
    async fn ready(&mut self) {}
}

impl AsyncWrite for ConsoleOutput {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // WASI 0.3 passes the guest's whole buffer, which can be as large as its memory.
        let chunk = &bytes[..bytes.len().min(WRITE_BYTES_MAX)];
        self.append(chunk);
        Poll::Ready(Ok(chunk.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
