//! JSON messages with descriptors, over a `SOCK_SEQPACKET` socket pair.
//!
//! A message ends with its first packet that is not full. Its descriptors travel with its first packet.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use net_utils::seqpacket;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{io::Interest, net::UnixStream, sync::mpsc};

/// The length of a full packet.
pub const PACKET_BYTES: usize = 32 << 10;

type Queued = (Vec<u8>, Vec<OwnedFd>);

/// Creates a pair of blocking sockets.
pub fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Registers a socket with the current executor.
pub fn register(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

/// Encodes a message that must fit into one packet.
pub fn packet(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let bytes = serde_json::to_vec(message)?;
    if bytes.len() < PACKET_BYTES { Ok(bytes) } else { Err(too_long()) }
}

/// Blocks until a message of one packet arrives.
pub fn receive_packet<T: DeserializeOwned>(socket: BorrowedFd<'_>) -> io::Result<(T, Vec<OwnedFd>)> {
    let mut buffer = vec![0; PACKET_BYTES];
    match seqpacket::receive(socket, &mut buffer)? {
        (0, _) => Err(io::ErrorKind::UnexpectedEof.into()),
        (length, fds) => Ok((serde_json::from_slice(&buffer[..length])?, fds)),
    }
}

/// Creates a queue of messages.
pub fn queue() -> (Sender, Outbox) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let descriptors = Arc::new(AtomicUsize::new(0));
    (Sender { queue: sender, descriptors: descriptors.clone() }, Outbox { queue: receiver, descriptors })
}

/// Queues messages from any thread.
#[derive(Debug)]
pub struct Sender {
    queue: mpsc::UnboundedSender<Queued>,
    descriptors: Arc<AtomicUsize>,
}

impl Sender {
    /// Fails once the [`Outbox`] has been dropped.
    pub fn send(&self, message: &impl Serialize, fds: Vec<OwnedFd>) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(message)?;
        if bytes.len().is_multiple_of(PACKET_BYTES) {
            bytes.push(b' ');
        }
        self.descriptors.fetch_add(fds.len(), Ordering::Relaxed);
        self.queue.send((bytes, fds)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Returns the number of descriptors that have not been written to the socket.
    pub fn queued_descriptors(&self) -> usize {
        self.descriptors.load(Ordering::Relaxed)
    }
}

/// The queued messages.
pub struct Outbox {
    queue: mpsc::UnboundedReceiver<Queued>,
    descriptors: Arc<AtomicUsize>,
}

impl Outbox {
    /// Writes messages until the [`Sender`] is dropped.
    pub async fn write_to(mut self, socket: &UnixStream) -> io::Result<()> {
        while let Some((bytes, mut fds)) = self.queue.recv().await {
            for packet in bytes.chunks(PACKET_BYTES) {
                let send = || seqpacket::send(socket.as_fd(), packet, &Vec::from_iter(fds.iter().map(AsFd::as_fd)));
                socket.async_io(Interest::WRITABLE, send).await?;
                self.descriptors.fetch_sub(fds.len(), Ordering::Relaxed);
                fds.clear();
            }
        }
        Ok(())
    }
}

/// Reads the messages of a socket.
pub struct Receiver<'a> {
    socket: &'a UnixStream,
    buffer: Vec<u8>,
    bytes_max: usize,
}

impl<'a> Receiver<'a> {
    /// A message of more than `bytes_max` is an error.
    pub fn new(socket: &'a UnixStream, bytes_max: usize) -> Self {
        Self { socket, buffer: vec![0; PACKET_BYTES], bytes_max }
    }

    /// Descriptors are missing if this process is at its limit. This is not cancel-safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<(T, Vec<OwnedFd>)> {
        let (mut length, fds) = self.receive_packet().await?;
        let mut bytes = self.buffer[..length].to_vec();
        while length == PACKET_BYTES {
            if bytes.len() >= self.bytes_max {
                return Err(too_long());
            }
            length = self.receive_packet().await?.0;
            bytes.extend_from_slice(&self.buffer[..length]);
        }
        Ok((serde_json::from_slice(&bytes)?, fds))
    }

    async fn receive_packet(&mut self) -> io::Result<(usize, Vec<OwnedFd>)> {
        let socket = self.socket;
        match socket.async_io(Interest::READABLE, || seqpacket::receive(socket.as_fd(), &mut self.buffer)).await? {
            (0, _) => Err(io::ErrorKind::UnexpectedEof.into()),
            received => Ok(received),
        }
    }
}

fn too_long() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the message is too long")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a string of each of `lengths` with one descriptor, and returns the lengths and descriptor counts that arrive.
    async fn transfer(lengths: &[usize], bytes_max: usize) -> io::Result<Vec<(usize, usize)>> {
        let (ours, theirs) = pair()?;
        let ours = register(ours)?;
        let theirs = register(theirs)?;
        let (sender, outbox) = queue();
        for length in lengths {
            sender.send(&"x".repeat(*length), vec![pair()?.0])?;
        }
        drop(sender);

        let receive = async {
            let mut receiver = Receiver::new(&theirs, bytes_max);
            let mut received = Vec::new();
            for _ in lengths {
                let (text, fds) = receiver.receive::<String>().await?;
                received.push((text.len(), fds.len()));
            }
            Ok::<_, io::Error>(received)
        };
        Ok(tokio::try_join!(outbox.write_to(&ours), receive)?.1)
    }

    #[tokio::test]
    async fn messages_of_any_length_keep_their_descriptors() {
        // The quotes of a string take two bytes.
        let lengths = [0, PACKET_BYTES - 3, PACKET_BYTES - 2, PACKET_BYTES - 1, 2 * PACKET_BYTES - 2, 1 << 20];

        let received = transfer(&lengths, usize::MAX).await.expect("all messages");

        assert_eq!(received, lengths.map(|length| (length, 1)));
    }

    #[tokio::test]
    async fn descriptors_are_counted_until_they_are_written() {
        let (ours, theirs) = pair().expect("a socket pair");
        let ours = register(ours).expect("an executor");
        let theirs = register(theirs).expect("an executor");
        let (sender, outbox) = queue();
        sender.send(&"message", vec![pair().expect("a socket pair").0]).expect("an open queue");
        assert_eq!(sender.queued_descriptors(), 1);

        let mut receiver = Receiver::new(&theirs, PACKET_BYTES);
        tokio::select! {
            result = outbox.write_to(&ours) => panic!("the writer has stopped: {result:?}"),
            received = receiver.receive::<String>() => assert_eq!(received.expect("a message").1.len(), 1),
        }

        assert_eq!(sender.queued_descriptors(), 0);
    }

    #[tokio::test]
    async fn message_beyond_the_limit_is_rejected() {
        let error = transfer(&[1 << 20], 2 * PACKET_BYTES).await.expect_err("too long");

        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
