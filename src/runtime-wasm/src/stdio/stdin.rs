//! An [`AsyncRead`] as a guest's stdin.
//!
//! wasmtime's own adapter reads ahead in a background task. This one reads only on demand, and all its clones share
//! one position.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncRead, BufReader, DuplexStream, ReadBuf};
use wasmtime_wasi::{
    cli::{IsTerminal, StdinStream},
    p2::{InputStream, Pollable, StreamError, StreamResult},
};

#[derive(Debug, Clone)]
pub(super) struct Stdin(Arc<Mutex<BufReader<DuplexStream>>>);

impl Stdin {
    pub fn new(reader: DuplexStream) -> Self {
        Self(Arc::new(Mutex::new(BufReader::new(reader))))
    }
}

impl IsTerminal for Stdin {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdinStream for Stdin {
    fn async_stream(&self) -> Box<dyn AsyncRead + Send + Sync> {
        Box::new(self.clone())
    }

    fn p2_stream(&self) -> Box<dyn InputStream> {
        Box::new(self.clone())
    }
}

impl InputStream for Stdin {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        let mut reader = self.0.lock();
        let bytes = match Pin::new(&mut *reader).poll_fill_buf(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => Bytes::new(),
            Poll::Ready(Ok([])) => return Err(StreamError::Closed),
            Poll::Ready(Ok(bytes)) => Bytes::copy_from_slice(&bytes[..bytes.len().min(size)]),
            Poll::Ready(Err(error)) => return Err(StreamError::LastOperationFailed(error.into())),
        };
        Pin::new(&mut *reader).consume(bytes.len());
        Ok(bytes)
    }
}

#[async_trait::async_trait]
impl Pollable for Stdin {
    async fn ready(&mut self) {
        poll_fn(|context| Pin::new(&mut *self.0.lock()).poll_fill_buf(context).map(drop)).await;
    }
}

impl AsyncRead for Stdin {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(context, buffer)
    }
}
