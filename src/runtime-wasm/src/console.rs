//! Who is connected with a guest: what it says goes to them as well as to its log, and what it reads comes from them.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use cri::log::Stream;
use cri_streaming::{Output, Streams};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncWriteExt, DuplexStream, copy, duplex},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};
use wasmtime_wasi::cli::AsyncStdinStream;

/// What a client may be behind. Guests do not wait for clients, since they share their threads.
const BEHIND_BYTES_MAX: usize = 4 << 20;
/// What a piece takes besides what is said in it.
const PIECE_BYTES: usize = 128;
/// What was written to a guest and not read by it.
const INPUT_BYTES_MAX: usize = 64 * 1024;

/// A client was too slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the container wrote faster than its client read, which missed something; the container's log has everything")]
pub struct TooSlow;

/// Something that the guest said, and the room that it takes until the client has it.
type Piece = (Stream, Bytes, OwnedSemaphorePermit);

/// The connections of one guest.
pub struct Console {
    clients: Mutex<Vec<Client>>,
    /// The guest's end of its input, until it has it.
    stdin: Mutex<Option<DuplexStream>>,
    /// The other, until nobody may write any more.
    input: tokio::sync::Mutex<Option<DuplexStream>>,
    /// Whether that is after the first client.
    once: bool,
}

impl Console {
    /// With `stdin` the guest has an input, which ends with the first client's if `once`.
    pub fn new(stdin: bool, once: bool) -> Self {
        let (theirs, ours) = stdin.then(|| duplex(INPUT_BYTES_MAX)).unzip();
        Self { clients: Mutex::default(), stdin: Mutex::new(theirs), input: tokio::sync::Mutex::new(ours), once }
    }

    /// The guest said something.
    pub fn hear(&self, stream: Stream, bytes: &[u8]) {
        let mut clients = self.clients.lock();
        if !clients.is_empty() && !bytes.is_empty() {
            let bytes = Bytes::copy_from_slice(bytes);
            // One that has no room is told so by hearing no more.
            clients.retain(|client| client.hear(stream, &bytes));
        }
    }

    fn connect(&self) -> mpsc::UnboundedReceiver<Piece> {
        let (pieces, said) = mpsc::unbounded_channel();
        let mut clients = self.clients.lock();
        clients.retain(|client| !client.pieces.is_closed());
        clients.push(Client { pieces, room: Arc::new(Semaphore::new(BEHIND_BYTES_MAX)) });
        said
    }

    /// The guest's input, for its one instance.
    pub fn stdin(&self) -> Option<AsyncStdinStream> {
        self.stdin.lock().take().map(AsyncStdinStream::new)
    }

    /// Connects a client until the guest has `ended`.
    ///
    /// # Errors
    /// When the client reads too slowly.
    pub async fn attach(&self, streams: Streams, ended: impl Future<Output = ()>) -> Result<(), TooSlow> {
        let Streams { stdin, stdout, stderr, sizes: _a_guest_has_no_terminal } = streams;
        let mut said = self.connect();

        let inwards = async {
            if let Some(mut from) = stdin {
                // One client after the other.
                let mut input = Input { end: self.input.lock().await, once: self.once };
                if let Some(to) = input.end.as_mut() {
                    // A guest need not read everything.
                    let _ = copy(&mut from, to).await;
                }
            }
            std::future::pending::<()>().await
        };

        let outwards = async {
            let mut clients = [stdout, stderr];
            let mut ended = std::pin::pin!(ended);
            loop {
                let piece = tokio::select! {
                    biased;
                    piece = said.recv() => piece,
                    // Everything that it said was heard before.
                    () = &mut ended => break,
                };
                match piece {
                    Some((stream, bytes, _room)) => tell(&mut clients[stream as usize], &bytes).await,
                    None => return Err(TooSlow),
                }
            }

            Ok(())
        };
        tokio::select! {
            told = outwards => told,
            () = inwards => Ok(()),
        }
    }
}

/// Where one client hears what is said.
struct Client {
    pieces: mpsc::UnboundedSender<Piece>,
    room: Arc<Semaphore>,
}

impl Client {
    /// Whether it will hear of this.
    fn hear(&self, stream: Stream, bytes: &Bytes) -> bool {
        let takes = u32::try_from(bytes.len() + PIECE_BYTES).unwrap_or(u32::MAX);
        let room = self.room.clone().try_acquire_many_owned(takes);
        room.is_ok_and(|room| self.pieces.send((stream, bytes.clone(), room)).is_ok())
    }
}

async fn tell(client: &mut Option<Output>, bytes: &[u8]) {
    if let Some(to) = client
        && to.write_all(bytes).await.is_err()
    {
        *client = None;
    }
}

/// The right to write to a guest, given back however the client ends.
struct Input<'c> {
    end: tokio::sync::MutexGuard<'c, Option<DuplexStream>>,
    once: bool,
}

impl Drop for Input<'_> {
    fn drop(&mut self) {
        if self.once {
            *self.end = None;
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
    use std::{future::pending, time::Duration};

    use super::*;

    #[tokio::test]
    async fn a_client_that_does_not_read_costs_little_and_is_let_go() {
        let console = Arc::new(Console::new(false, false));
        let (client, never_read) = duplex(1000);
        let streams = Streams { stdin: None, stdout: Some(Box::new(client)), stderr: None, sizes: None };
        let attached = tokio::spawn({
            let console = console.clone();
            async move { console.attach(streams, pending()).await }
        });
        while console.clients.lock().is_empty() {
            tokio::task::yield_now().await;
        }

        let kept = || console.clients.lock().first().map(|client| BEHIND_BYTES_MAX - client.room.available_permits());
        let mut most = 0;
        // A hundred megabytes, of which it may keep four.
        for _ in 0..100_000 {
            console.hear(Stream::Stdout, &[b'x'; 1000]);
            most = most.max(kept().unwrap_or(0));
        }

        assert!(most > BEHIND_BYTES_MAX / 2 && most <= BEHIND_BYTES_MAX, "{most}");
        assert_eq!(kept(), None);
        drop(never_read);
        let outcome = tokio::time::timeout(Duration::from_secs(20), attached).await.expect("in time");
        assert_eq!(outcome.expect("no panic"), Err(TooSlow));
    }
}
