//! A container's standard streams. Output goes to the CRI log and to attached clients, and input comes from them.

mod session;
mod stdin;
mod stdout;

use std::{fmt, future::pending, pin::pin, sync::Arc};

use bytes::Bytes;
use cri::log::{CriLog, Stream};
use cri_streaming::Streams;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncWriteExt, DuplexStream, copy, duplex},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};
use wasmtime_wasi::WasiCtxBuilder;

pub(crate) use self::session::{connect_session, session_stdio};
use self::{stdin::Stdin, stdout::ConsoleOutput};

/// Maximum output queued for one client. A guest never waits for a client, so a slower one is disconnected.
const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// The memory that a queued chunk takes in addition to its data.
const CHUNK_OVERHEAD_BYTES: usize = 128;
/// Maximum input that the guest has not read yet.
const STDIN_BUFFER_BYTES: usize = 64 * 1024;

/// An error that ends an attach session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The client's backlog exceeded its limit.
    #[error("the container wrote faster than its client read, so output was dropped; the container's log is complete")]
    ClientTooSlow,
    /// A task's streams belong to its first client.
    #[error("another client is attached to the task")]
    TaskHasClient,
}

/// The standard streams that all instances of a container share.
pub(crate) struct Console {
    log: Arc<CriLog>,
    clients: Mutex<Vec<Client>>,
    stdin: Option<Stdin>,
    /// The write end of `stdin`, or `None` once it is closed.
    stdin_writer: tokio::sync::Mutex<Option<DuplexStream>>,
    stdin_once: bool,
}

struct Client {
    chunks: mpsc::UnboundedSender<Chunk>,
    /// The free bytes of the backlog.
    capacity: Arc<Semaphore>,
}

struct Chunk {
    stream: Stream,
    bytes: Bytes,
    _capacity: OwnedSemaphorePermit,
}

impl Console {
    /// `stdin` and `stdin_once` are the container's fields of the same names.
    pub fn new(log: Arc<CriLog>, stdin: bool, stdin_once: bool) -> Self {
        let (reader, writer) = stdin.then(|| duplex(STDIN_BUFFER_BYTES)).unzip();
        Self {
            log,
            clients: Mutex::default(),
            stdin: reader.map(|reader| Stdin::new(reader, false)),
            stdin_writer: writer.into(),
            stdin_once,
        }
    }

    /// Connects a new instance's stdin, stdout and stderr.
    pub fn configure_wasi(self: &Arc<Self>, builder: &mut WasiCtxBuilder) {
        builder.stdout(ConsoleOutput::new(self.clone(), Stream::Stdout));
        builder.stderr(ConsoleOutput::new(self.clone(), Stream::Stderr));
        if let Some(stdin) = &self.stdin {
            builder.stdin(stdin.clone());
        }
    }

    /// Serves an attach session until `exited` resolves and all earlier output is delivered. Without `stdinOnce`, the session
    /// also ends with the client's input, as in containerd.
    pub async fn attach(&self, streams: Streams, exited: impl Future<Output = ()>) -> Result<(), AttachError> {
        let Streams { stdin, stdout, stderr, .. } = streams;
        let mut chunks = self.subscribe();

        let forward_input = async {
            if let Some(mut client) = stdin {
                let mut guard = StdinGuard { writer: self.stdin_writer.lock().await, close: self.stdin_once };
                if let Some(writer) = guard.writer.as_mut() {
                    // A broken connection ends the input like EOF does.
                    let _ = copy(&mut client, writer).await;
                    if !self.stdin_once {
                        return Ok(());
                    }
                }
            }
            pending().await
        };

        let forward_output = async {
            let mut outputs = [stdout, stderr];
            let mut exited = pin!(exited);
            loop {
                let chunk = tokio::select! {
                    biased;
                    chunk = chunks.recv() => chunk.ok_or(AttachError::ClientTooSlow)?,
                    () = &mut exited => return Ok(()),
                };

                let output = &mut outputs[chunk.stream as usize];
                if let Some(writer) = output
                    && writer.write_all(&chunk.bytes).await.is_err()
                {
                    *output = None;
                }
            }
        };

        tokio::select! {
            result = forward_output => result,
            result = forward_input => result,
        }
    }

    fn write(&self, stream: Stream, bytes: &[u8]) {
        self.log.write(stream, bytes);

        let mut clients = self.clients.lock();
        if !clients.is_empty() && !bytes.is_empty() {
            let bytes = Bytes::copy_from_slice(bytes);
            clients.retain(|client| client.try_send(stream, &bytes));
        }
    }

    fn subscribe(&self) -> mpsc::UnboundedReceiver<Chunk> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut clients = self.clients.lock();
        clients.retain(|client| !client.chunks.is_closed());
        clients.push(Client { chunks: sender, capacity: Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)) });
        receiver
    }
}

impl Client {
    /// Returns false if the client has disconnected or its backlog is full.
    fn try_send(&self, stream: Stream, bytes: &Bytes) -> bool {
        let size = u32::try_from(bytes.len() + CHUNK_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let Ok(permit) = self.capacity.clone().try_acquire_many_owned(size) else { return false };
        self.chunks.send(Chunk { stream, bytes: bytes.clone(), _capacity: permit }).is_ok()
    }
}

/// One client's exclusive access to stdin. With `stdinOnce`, dropping it closes the stream.
struct StdinGuard<'c> {
    writer: tokio::sync::MutexGuard<'c, Option<DuplexStream>>,
    close: bool,
}

impl Drop for StdinGuard<'_> {
    fn drop(&mut self) {
        if self.close {
            *self.writer = None;
        }
    }
}

impl fmt::Debug for Console {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Console").field("clients", &self.clients.lock().len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use component_base::clock::ManualClock;
    use futures::poll;
    use jiff::Timestamp;
    use tokio::io::AsyncReadExt;
    use wasmtime_wasi::{cli::StdinStream, p2::StreamError};

    use super::*;

    fn console(stdin: bool) -> Console {
        let log = CriLog::open(None, None, Arc::new(ManualClock::new(Timestamp::UNIX_EPOCH))).expect("a log");
        Console::new(Arc::new(log), stdin, true)
    }

    #[tokio::test]
    async fn slow_attach_client_is_disconnected_with_bounded_backlog() {
        let console = console(false);
        let (client, unread) = duplex(1000);
        let streams = Streams { stdin: None, stdout: Some(Box::new(client)), stderr: None, sizes: None };
        let mut session = pin!(console.attach(streams, pending()));
        assert!(poll!(&mut session).is_pending());

        let backlog =
            || console.clients.lock().first().map(|client| BACKLOG_BYTES_MAX - client.capacity.available_permits());
        let mut peak = 0;
        for _ in 0..100_000 {
            console.write(Stream::Stdout, &[b'x'; 1000]);
            peak = peak.max(backlog().unwrap_or(0));
        }

        assert!(peak > BACKLOG_BYTES_MAX / 2 && peak <= BACKLOG_BYTES_MAX, "{peak}");
        assert_eq!(backlog(), None);
        drop(unread);
        assert_eq!(session.await, Err(AttachError::ClientTooSlow));
    }

    #[tokio::test]
    async fn attach_ends_with_its_input_without_stdin_once() {
        let console = Console { stdin_once: false, ..console(true) };
        for input in [b"a", b"b"] {
            let streams = Streams { stdin: Some(Box::new(&input[..])), stdout: None, stderr: None, sizes: None };
            assert!(poll!(pin!(console.attach(streams, pending()))).is_ready());
        }

        let mut stdin = console.stdin.clone().expect("stdin").p2_stream();
        stdin.ready().await;
        assert_eq!(stdin.read(10).expect("input"), "ab");
        assert_eq!(stdin.read(10).expect("stdin stays open"), "");
    }

    #[tokio::test]
    async fn wasi_0_2_and_0_3_streams_share_one_stdin() {
        let console = console(true);
        let stdin = console.stdin.clone().expect("stdin");
        let mut p2 = stdin.p2_stream();
        let mut p3 = Pin::from(stdin.async_stream());
        assert_eq!(p2.read(10).expect("no input yet"), "");

        let streams = Streams { stdin: Some(Box::new(&b"abcdef"[..])), stdout: None, stderr: None, sizes: None };
        assert!(poll!(pin!(console.attach(streams, pending()))).is_pending());

        p2.ready().await;
        assert_eq!(p2.read(2).expect("input"), "ab");
        let mut rest = String::new();
        p3.read_to_string(&mut rest).await.expect("input");
        assert_eq!(rest, "cdef");
        assert!(matches!(p2.read(1), Err(StreamError::Closed)));
    }
}
