//! File descriptors that a process hands over to its successor, so that an upgrade refuses no connection.
//!
//! A component wraps a descriptor in an [`Inheritable`] under a name, and looks for that name with [`take`] before it opens a new one.
//! Connections queue in a listener's backlog from the [`hand_over`] until the successor accepts them. The state is global, like the
//! descriptor table that it describes.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    ops::Deref,
    os::fd::{AsFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};

/// Keeps a descriptor open.
pub type SharedFd = Arc<dyn AsFd + Send + Sync>;

static OFFERED: Mutex<BTreeMap<String, SharedFd>> = Mutex::new(BTreeMap::new());
static RECEIVED: Mutex<BTreeMap<String, OwnedFd>> = Mutex::new(BTreeMap::new());
static IS_HANDED_OVER: AtomicBool = AtomicBool::new(false);

/// A descriptor that is offered to the successor, unless this is dropped before the handover.
#[derive(Debug)]
pub struct Inheritable<T> {
    name: String,
    inner: Arc<T>,
}

impl<T: AsFd + Send + Sync + 'static> Inheritable<T> {
    /// `name` must be unique in the process, have no whitespace, and stay the same in later releases.
    pub fn new(name: String, inner: Arc<T>) -> Self {
        OFFERED.lock().insert(name.clone(), inner.clone());
        Self { name, inner }
    }
}

impl Inheritable<TcpListener> {
    /// Stays pending after the handover, which leaves the connections to the successor.
    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        if is_handed_over() { Poll::Pending } else { self.inner.poll_accept(context) }
    }
}

impl<T> Deref for Inheritable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> Drop for Inheritable<T> {
    fn drop(&mut self) {
        if !is_handed_over() {
            OFFERED.lock().remove(&self.name);
        }
    }
}

/// Makes all listeners stop accepting, and keeps the offered descriptors open for [`take_for_successor`].
pub fn hand_over() {
    IS_HANDED_OVER.store(true, Ordering::Relaxed);
}

/// Returns the offered descriptors by name, and those of the predecessor that no component has claimed yet.
pub fn take_for_successor() -> BTreeMap<String, SharedFd> {
    let unclaimed = std::mem::take(&mut *RECEIVED.lock());
    let unclaimed = unclaimed.into_iter().map(|(name, fd)| (name, Arc::new(fd) as SharedFd));
    unclaimed.chain(std::mem::take(&mut *OFFERED.lock())).collect()
}

/// Whether the offered descriptors, and the kernel state behind them, belong to the successor.
pub fn is_handed_over() -> bool {
    IS_HANDED_OVER.load(Ordering::Relaxed)
}

/// Makes a descriptor of the predecessor available to [`take`].
pub fn receive(name: String, fd: OwnedFd) {
    RECEIVED.lock().insert(name, fd);
}

/// Claims the predecessor's descriptor `name`.
pub fn take(name: &str) -> Option<OwnedFd> {
    RECEIVED.lock().remove(name)
}

/// Claims the listener that the predecessor passed to [`accept_inheritable`](crate::accept_inheritable). If there is none, it
/// closes those that would keep `address` from being bound.
pub fn take_listener(address: SocketAddr) -> Option<std::net::TcpListener> {
    if let Some(listener) = take(&address.to_string()) {
        return Some(listener.into());
    }

    let overlaps = |other: SocketAddr| {
        other.port() == address.port() && (other.ip().is_unspecified() || address.ip().is_unspecified())
    };
    RECEIVED.lock().retain(|name, _| !name.parse().is_ok_and(overlaps));
    None
}

/// Closes the descriptors that no component has claimed.
pub fn close_unclaimed() {
    RECEIVED.lock().clear();
}
