//! An [`AsyncRead`] as a guest's stdin.
//!
//! wasmtime's own adapter reads ahead in a background task. This one reads only on demand, and all its clones share
//! one position.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncRead, BufReader, ReadBuf};
use wasmtime_wasi::{
    cli::{IsTerminal, StdinStream},
    p2::{InputStream, Pollable, StreamError, StreamResult},
};

#[derive(Clone)]
pub(super) struct Stdin {
    reader: Arc<Mutex<Reader>>,
    is_terminal: bool,
}

struct Reader {
    buffered: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    /// A terminal reports EOF only once, whereas a WASI stream stays closed.
    is_closed: bool,
}

impl Stdin {
    pub fn new(reader: impl AsyncRead + Send + Unpin + 'static, is_terminal: bool) -> Self {
        let reader = Reader { buffered: BufReader::new(Box::new(reader)), is_closed: false };
        Self { reader: Arc::new(Mutex::new(reader)), is_terminal }
    }

    /// Consumes up to `max_bytes`. Returns `None` at EOF.
    fn poll_take(&self, context: &mut Context<'_>, max_bytes: usize) -> Poll<io::Result<Option<Bytes>>> {
        let Reader { buffered, is_closed } = &mut *self.reader.lock();
        let available = if *is_closed { &[] } else { ready!(Pin::new(&mut *buffered).poll_fill_buf(context))? };
        *is_closed = available.is_empty();

        let bytes = Bytes::copy_from_slice(&available[..available.len().min(max_bytes)]);
        Pin::new(buffered).consume(bytes.len());
        Poll::Ready(Ok((!*is_closed).then_some(bytes)))
    }
}

impl IsTerminal for Stdin {
    fn is_terminal(&self) -> bool {
        self.is_terminal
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
        match self.poll_take(&mut Context::from_waker(Waker::noop()), size) {
            Poll::Pending => Ok(Bytes::new()),
            Poll::Ready(Ok(bytes)) => bytes.ok_or(StreamError::Closed),
            Poll::Ready(Err(error)) => Err(StreamError::LastOperationFailed(error.into())),
        }
    }
}

#[async_trait::async_trait]
impl Pollable for Stdin {
    async fn ready(&mut self) {
        poll_fn(|context| self.poll_take(context, 0).map(drop)).await;
    }
}

impl AsyncRead for Stdin {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_take(context, buffer.remaining()).map_ok(|bytes| buffer.put_slice(&bytes.unwrap_or_default()))
    }
}
