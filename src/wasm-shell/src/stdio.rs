//! Standard streams that several commands share, as processes share a file description.

use std::{
    fmt,
    fs::File,
    future::poll_fn,
    io::{self, Read, Write},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker, ready},
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufRead, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf},
    task::coop::consume_budget,
};

use crate::fs::FileWriter;

/// The size of a pipe's buffer and of one read.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// The standard streams of a command.
#[derive(Debug, Clone)]
pub struct Stdio {
    /// Standard input.
    pub stdin: Input,
    /// Standard output.
    pub stdout: Output,
    /// Standard error.
    pub stderr: Output,
}

/// A readable stream. Clones share its position, and it is closed with the last of them.
#[derive(Debug, Clone)]
pub struct Input {
    reader: Arc<Shared<BufReader<Box<dyn AsyncRead + Send + Unpin>>>>,
    /// Whether the stream is a terminal.
    pub is_terminal: bool,
}

/// A writable stream, which is closed with its last clone.
#[derive(Debug, Clone)]
pub struct Output {
    writer: Arc<Shared<Box<dyn AsyncWrite + Send + Unpin>>>,
    /// Whether the stream is a terminal.
    pub is_terminal: bool,
}

impl Input {
    /// Wraps a reader that is not a terminal.
    pub fn new(reader: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Self { reader: Shared::new(BufReader::with_capacity(CHUNK_BYTES, Box::new(reader))), is_terminal: false }
    }

    /// Returns a stream that is at EOF.
    pub fn null() -> Self {
        Self::new(tokio::io::empty())
    }

    pub(crate) fn file(file: File) -> Self {
        Self::new(BlockingFile(file))
    }

    /// Reads at most `max_bytes`. The result is empty at EOF.
    pub(crate) async fn read_chunk(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        self.take(|available| available.len().min(max_bytes)).await
    }

    /// Reads a line with its newline, and nothing beyond it. The result is empty at EOF.
    pub(crate) async fn read_line(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let up_to_newline = |bytes: &[u8]| bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |i| i + 1);
        let mut line = Vec::new();
        loop {
            let part = self.take(up_to_newline).await?;
            line.extend_from_slice(&part);
            if line.len() > max_bytes {
                return Err(io::Error::other(format!("line is longer than {max_bytes} bytes")));
            }
            if part.last().is_none_or(|byte| *byte == b'\n') {
                return Ok(line);
            }
        }
    }

    /// Reads up to EOF, and fails as soon as there is more than `max_bytes`.
    pub(crate) async fn read_all(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        loop {
            let chunk = self.read_chunk(CHUNK_BYTES).await?;
            if chunk.is_empty() {
                return Ok(all);
            }
            all.extend_from_slice(&chunk);
            if all.len() > max_bytes {
                return Err(io::Error::other(format!("longer than {max_bytes} bytes")));
            }
        }
    }

    /// Waits for input, and consumes as much of it as `length` returns.
    async fn take(&self, length: impl Fn(&[u8]) -> usize) -> io::Result<Vec<u8>> {
        consume_budget().await;
        poll_fn(|context| {
            self.reader.poll(context, |mut reader, context| {
                let available = ready!(reader.as_mut().poll_fill_buf(context))?;
                let taken = available[..length(available)].to_vec();
                reader.consume(taken.len());
                Poll::Ready(Ok(taken))
            })
        })
        .await
    }
}

impl Output {
    /// Wraps a writer that is not a terminal.
    pub fn new(writer: impl AsyncWrite + Send + Unpin + 'static) -> Self {
        Self { writer: Shared::new(Box::new(writer)), is_terminal: false }
    }

    /// Returns a stream that discards everything.
    pub fn null() -> Self {
        Self::new(tokio::io::sink())
    }

    pub(crate) fn file(file: FileWriter) -> Self {
        Self::new(BlockingFile(file))
    }

    /// Writes and flushes all of `bytes`.
    pub(crate) async fn send(&self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        consume_budget().await;
        let mut writer = self.clone();
        writer.write_all(bytes.as_ref()).await?;
        writer.flush().await
    }
}

/// Creates a pipe. Writes fail with [`io::ErrorKind::BrokenPipe`] once the reader is dropped.
pub(crate) fn pipe() -> (Input, Output) {
    let (reader, writer) = tokio::io::duplex(CHUNK_BYTES);
    (Input::new(reader), Output::new(writer))
}

impl AsyncRead for Input {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.reader.poll(context, |reader, context| reader.poll_read(context, buffer))
    }
}

impl AsyncWrite for Output {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.writer.poll(context, |writer, context| writer.poll_write(context, chunk))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.poll(context, AsyncWrite::poll_flush)
    }

    /// Other clones may still write, so this only flushes.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}

/// A stream that several tasks poll. A stream stores only its latest waker, so it is given one that wakes them all.
struct Shared<T> {
    stream: Mutex<T>,
    waiters: Arc<Waiters>,
}

#[derive(Default)]
struct Waiters(Mutex<Vec<Waker>>);

impl<T: Unpin> Shared<T> {
    fn new(stream: T) -> Arc<Self> {
        Arc::new(Self { stream: Mutex::new(stream), waiters: Arc::default() })
    }

    fn poll<R>(&self, context: &Context<'_>, poll: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<R>) -> Poll<R> {
        let mut stream = self.stream.lock();
        {
            let mut waiters = self.waiters.0.lock();
            waiters.retain(|waiter| !waiter.will_wake(context.waker()));
            waiters.push(context.waker().clone());
        }

        let result = poll(Pin::new(&mut *stream), &mut Context::from_waker(&Waker::from(self.waiters.clone())));
        if result.is_ready() {
            // The stream is still locked, so the last entry is this task's, unless all have been woken.
            self.waiters.0.lock().pop();
        }
        result
    }
}

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        let waiters = std::mem::take(&mut *self.0.lock());
        waiters.into_iter().for_each(Waker::wake);
    }
}

impl<T> fmt::Debug for Shared<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// A regular file, which is always ready.
struct BlockingFile<F>(F);

impl AsyncRead for BlockingFile<File> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.read(buffer.initialize_unfilled()).map(|length| buffer.advance(length)))
    }
}

impl AsyncWrite for BlockingFile<FileWriter> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(self.0.write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
