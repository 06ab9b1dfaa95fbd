//! The runtime's connection to a Pod's shim.

use std::{
    collections::HashMap,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use net_utils::seqpacket::{self, PACKET_BYTES_MAX};
use parking_lot::Mutex;
use tokio::{
    io::unix::AsyncFd,
    sync::{oneshot, watch},
};

use crate::message::{ExitStatus, Request, RequestEnvelope, ShimFailure, ShimMessage, decode, encode};

/// Receives a container's exit status. It is dropped without a value if the shim exits first.
pub type ExitSender = watch::Sender<Option<ExitStatus>>;

/// A failed request to a shim.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The shim exited before it responded.
    #[error("the Pod's shim exited")]
    Closed,
    /// The request has this many bytes, which do not fit in a packet. It was not sent.
    #[error("request of {0} bytes exceeds the limit of {PACKET_BYTES_MAX}")]
    TooLarge(usize),
    /// The shim responded with an error.
    #[error(transparent)]
    Failed(#[from] ShimFailure),
}

/// A connection to a shim. It stays open until the shim exits.
#[derive(Debug)]
pub struct Connection {
    socket: AsyncFd<OwnedFd>,
    next: AtomicU64,
    waiters: Mutex<Waiters>,
    closed: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Waiters {
    responses: HashMap<u64, oneshot::Sender<Result<(), ShimFailure>>>,
    commands: HashMap<u64, oneshot::Sender<i32>>,
    containers: HashMap<String, ExitSender>,
    /// Exits that arrived before the container was watched, as when an adopted container exits right away.
    unclaimed_exits: HashMap<String, ExitStatus>,
}

impl Connection {
    /// Wraps a socket from which the shim's `Hello` has been read.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the reactor.
    pub fn new(socket: OwnedFd) -> io::Result<Arc<Self>> {
        // SAFETY: the `OwnedFd` keeps the descriptor open until it is dropped, and nothing here can replace it.
        let socket = unsafe { AsyncFd::register(socket) }?;
        let connection = Arc::new(Self {
            socket,
            next: AtomicU64::new(1),
            waiters: Mutex::default(),
            closed: watch::Sender::new(false),
        });
        tokio::spawn(connection.clone().read_messages());
        Ok(connection)
    }

    /// Returns whether the shim has closed the connection.
    pub fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Resolves when the shim closes the connection.
    pub async fn closed(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    /// Sends the container's exit status to `exit_status`, unless the shim exits first.
    pub fn watch(&self, container: &str, exit_status: ExitSender) {
        let mut waiters = self.waiters.lock();
        match waiters.unclaimed_exits.remove(container) {
            Some(already) => {
                exit_status.send_replace(Some(already));
            }
            // `closed` is set before the waiters are cleared, so a waiter added now would never be dropped.
            None if self.is_closed() => {}
            None => {
                waiters.containers.insert(container.to_owned(), exit_status);
            }
        }
    }

    /// Stops watching a container that failed to start.
    pub fn unwatch(&self, container: &str) {
        self.waiters.lock().containers.remove(container);
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// Fails if the request is too large, or the shim responds with an error or exits.
    pub async fn call(&self, request: Request) -> Result<(), CallError> {
        let id = self.next_id();
        self.call_with_fds(id, request, &[]).await
    }

    /// Allocates a request ID for [`Connection::call_with_fds`].
    pub fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a receiver for the exit code of the exec with request ID `id`.
    pub fn watch_exec(&self, id: u64) -> oneshot::Receiver<i32> {
        let (sender, receiver) = oneshot::channel();
        self.waiters.lock().commands.insert(id, sender);
        receiver
    }

    /// Stops watching the exec with request ID `id`.
    pub fn unwatch_exec(&self, id: u64) {
        self.waiters.lock().commands.remove(&id);
    }

    /// Sends a request with the given ID and file descriptors, and waits for the response.
    ///
    /// # Errors
    /// See [`Connection::call`].
    pub async fn call_with_fds(&self, id: u64, request: Request, fds: &[BorrowedFd<'_>]) -> Result<(), CallError> {
        let packet = encode(&RequestEnvelope { id, request });
        if packet.len() > PACKET_BYTES_MAX {
            return Err(CallError::TooLarge(packet.len()));
        }

        let (sender, response) = oneshot::channel();
        self.waiters.lock().responses.insert(id, sender);
        // Check after registering, because closing the connection drops only the waiters registered before.
        if self.is_closed() {
            return Err(CallError::Closed);
        }

        loop {
            let mut ready = self.socket.writable().await.map_err(|_| CallError::Closed)?;
            match ready.try_io(|socket| seqpacket::send(socket.get_ref().as_fd(), &packet, fds)) {
                Ok(sent) => break sent.map_err(|_| CallError::Closed)?,
                Err(_would_block) => {}
            }
        }
        Ok(response.await.map_err(|_| CallError::Closed)??)
    }

    async fn read_messages(self: Arc<Self>) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            // If the reactor has shut down, this process is exiting and the shim is still alive.
            let Ok(mut ready) = self.socket.readable().await else { return };
            match ready.try_io(|socket| seqpacket::receive(socket.get_ref().as_fd(), &mut buffer)) {
                Ok(Ok((length, _))) if length > 0 => {
                    if let Some(message) = decode(&buffer[..length]) {
                        self.dispatch(message);
                    }
                }
                Ok(_exited) => break,
                Err(_would_block) => {}
            }
        }

        self.closed.send_replace(true);
        let mut waiters = self.waiters.lock();
        *waiters = Waiters::default();
    }

    fn dispatch(&self, message: ShimMessage) {
        let mut waiters = self.waiters.lock();
        // The receiver may have been dropped.
        match message {
            ShimMessage::Hello { .. } => {}
            ShimMessage::Response { id, outcome } => {
                let _ = waiters.responses.remove(&id).map(|response| response.send(outcome));
            }
            ShimMessage::ExecExited { exec, code } => {
                let _ = waiters.commands.remove(&exec).map(|exit_status| exit_status.send(code));
            }
            ShimMessage::Exited { container, exit_status } => match waiters.containers.remove(&container) {
                Some(sender) => {
                    sender.send_replace(Some(exit_status));
                }
                None => {
                    waiters.unclaimed_exits.insert(container, exit_status);
                }
            },
        }
    }
}
