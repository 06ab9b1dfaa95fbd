//! The listeners to which the ports of the shared worker are redirected, in the kernel datapath.
//!
//! The runtime owns the nftables rules and the sockets, and the worker accepts on copies. Connections therefore queue while the worker
//! or the runtime is replaced.

use std::{
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use cni::{Namespace, NetworkError, kernel::TcpRedirect};
use net_utils::inherited::{self, Inheritable};
use parking_lot::Mutex;

/// The kernel's default for `net.core.somaxconn`.
const BACKLOG_MAX: usize = 4096;

/// The network namespace of all Wasm-only Pods, with its listeners.
pub struct SharedListeners {
    namespace: Arc<Namespace>,
    /// For IPv4 and IPv6.
    families: [Mutex<Listener>; 2],
    /// While true, insertions are only staged.
    is_staging: AtomicBool,
    pauses: AtomicUsize,
}

#[derive(Default)]
enum Listener {
    #[default]
    Closed,
    Open {
        redirect: Box<TcpRedirect>,
        socket: Inheritable<TcpListener>,
    },
    /// The kernel lacks `tproxy`.
    Unsupported,
}

/// Keeps the listeners from a new worker.
pub struct Pause(Arc<SharedListeners>);

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::SeqCst);
    }
}

impl SharedListeners {
    /// The listeners are opened for the first HTTP container.
    pub fn new(namespace: Arc<Namespace>) -> Arc<Self> {
        let is_staging = AtomicBool::new(false);
        Arc::new(Self { namespace, families: Default::default(), is_staging, pauses: AtomicUsize::new(0) })
    }

    pub(super) fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    pub(super) fn pause(self: &Arc<Self>) -> Pause {
        self.pauses.fetch_add(1, Ordering::SeqCst);
        Pause(self.clone())
    }

    /// Keeps the previous runtime's ports open and its connections queued, until [`Self::commit`].
    pub fn stage(self: &Arc<Self>) -> Pause {
        self.is_staging.store(true, Ordering::SeqCst);
        self.pause()
    }

    /// Opens the ports of the resumed containers all at once, and closes the others. Returns the queued connections, because a
    /// release without workers redirected the ports of containers that now have their own sockets.
    pub fn commit(&self) -> Vec<TcpStream> {
        self.is_staging.store(false, Ordering::SeqCst);

        let mut queued = Vec::new();
        for is_ipv6 in [false, true] {
            let mut listener = self.family(is_ipv6).lock();
            if matches!(*listener, Listener::Closed)
                && let Some(socket) = self.name(is_ipv6).ok().and_then(|name| inherited::take(&name))
            {
                *listener = self.open_listener(is_ipv6, Some(socket)).unwrap_or_default();
            }
            let Listener::Open { redirect, socket } = &mut *listener else { continue };

            if let Err(error) = redirect.commit() {
                tracing::error!(%error, "failed to open the ports of resumed HTTP containers");
            }
            queued.extend(socket.incoming().take(BACKLOG_MAX).map_while(Result::ok));
        }
        queued
    }

    /// Opens the listeners for `addresses`. Returns `false` if the container needs sockets of its own.
    pub(super) fn open(&self, addresses: &[SocketAddr]) -> io::Result<bool> {
        for is_ipv6 in addresses.iter().map(SocketAddr::is_ipv6) {
            let mut listener = self.family(is_ipv6).lock();
            if matches!(*listener, Listener::Closed) {
                *listener = self.open_listener(is_ipv6, inherited::take(&self.name(is_ipv6)?))?;
            }
            if matches!(*listener, Listener::Unsupported) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn insert(&self, addresses: &[SocketAddr]) -> io::Result<()> {
        for &address in addresses {
            if let Listener::Open { redirect, .. } = &mut *self.family(address.is_ipv6()).lock() {
                if self.is_staging.load(Ordering::SeqCst) {
                    redirect.stage(address);
                } else {
                    redirect.insert(address).map_err(io::Error::other)?;
                }
            }
        }
        Ok(())
    }

    /// Does nothing once the ports belong to the next runtime.
    pub(super) fn remove(&self, addresses: &[SocketAddr]) {
        for &address in addresses {
            if let Listener::Open { redirect, .. } = &mut *self.family(address.is_ipv6()).lock()
                && !inherited::is_handed_over()
                && let Err(error) = redirect.remove(address)
            {
                tracing::warn!(%error, %address, "failed to close the port of an HTTP container");
            }
        }
    }

    /// Returns a copy of an open listener, unless there is a [`Pause`].
    pub(super) fn socket(&self, is_ipv6: bool) -> Option<OwnedFd> {
        match &*self.family(is_ipv6).lock() {
            Listener::Open { socket, .. } if self.pauses.load(Ordering::SeqCst) == 0 => {
                socket.try_clone().ok().map(OwnedFd::from)
            }
            _ => None,
        }
    }

    fn open_listener(&self, is_ipv6: bool, inherited: Option<OwnedFd>) -> io::Result<Listener> {
        let is_supported = inherited.is_some();
        let created = TcpRedirect::new(&self.namespace, is_ipv6, inherited.map(TcpListener::from));
        let (mut redirect, socket) = created.map_err(io::Error::other)?;
        // A worker of the previous runtime could have cleared the flag.
        socket.set_nonblocking(true)?;

        let checked = if is_supported { Ok(()) } else { redirect.commit() };
        match checked {
            Ok(()) => Ok(Listener::Open {
                redirect: Box::new(redirect),
                socket: Inheritable::new(self.name(is_ipv6)?, Arc::new(socket)),
            }),
            Err(NetworkError::Nftables(error)) => {
                tracing::warn!(%error, "each HTTP Pod needs its own listener; enable CONFIG_NFT_TPROXY to share one");
                Ok(Listener::Unsupported)
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Returns the name under which a listener is inherited.
    fn name(&self, is_ipv6: bool) -> io::Result<String> {
        Ok(format!("http/{}/{}", rustix::fs::fstat(self.namespace())?.st_ino, if is_ipv6 { "ipv6" } else { "ipv4" }))
    }

    fn family(&self, is_ipv6: bool) -> &Mutex<Listener> {
        &self.families[usize::from(is_ipv6)]
    }
}
