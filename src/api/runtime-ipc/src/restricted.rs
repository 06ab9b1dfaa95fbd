//! A worker's access to the agent. A worker runs guest code, so it is not trusted, and never has the agent's socket.
//!
//! ```text
//!  worker: Connector ── namespace ──► runtime: open ── Restrict ──► agent
//!          ◄────────── descriptor ───┘
//!          ───────────── calls, without a further hop ────────────► agent
//! ```
//!
//! | A guest needs | The worker uses |
//! |---|---|
//! | Key-value stores, and the leases, dead letters and MQTT salts in them | A restricted connection, for its namespace only |
//! | Replicated SQLite, with its locks and read leases | The same |
//! | The topics of its app | The same |
//! | A [`mesh`](crate::mesh) listener | The same, if the [`published`](crate::published) directory says that one is needed |
//! | [`ingress_ips`](crate::ingress_ips) | The [`published`](crate::published) directory, read-only |
//! | Deferred volumes | A request to the runtime: see [`DeferredVolumes::with_writer`](crate::deferred_files::DeferredVolumes::with_writer) |
//! | Its MQTT session while the node is offline | [`mqtt_dir`], writable |
//!
//! The scope is a namespace even for the worker of one Pod, because any Pod may name any store or database of its namespace.
//!
//! The agent holds a restriction only as long as its connection, so after a restart of the agent a worker requests a new one.

use std::{
    fmt, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::{FutureExt, future::BoxFuture};

pub use crate::protocol::Scope;
use crate::{
    protocol::{Restrict, Revoke},
    rpc::{self, AGENT_SOCKET, CallError, Peer},
    transport::Socket,
};

/// A worker's source of connections to the agent. It is first used when a guest makes a call, and again when a connection has failed or
/// all are busy. The containers of a namespace share their connections, so it must not depend on any one container.
pub trait Connector: fmt::Debug + Send + Sync {
    /// Returns the result of [`open`] for `namespace`. The future may run on any tokio runtime, and may be dropped.
    ///
    /// # Errors
    /// Fails if the agent is unavailable, or the worker runs no Pod of `namespace`.
    fn connect<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, io::Result<OwnedFd>>;
}

/// A shared [`Connector`].
pub type SharedConnector = Arc<dyn Connector>;

/// Opens a connection to the agent in `runtime_dir` that is irrevocably restricted to `scope`.
///
/// The caller must check that the worker runs a Pod of the namespace after this returns, or the connection could miss a [`revoke`]. It
/// must close its own copy of the descriptor, because a worker cancels a call by closing the connection. There is no timeout.
///
/// # Errors
/// Fails unless the agent has confirmed the restriction. The agent limits the connections of a scope.
pub async fn open(runtime_dir: &Path, scope: Scope) -> Result<OwnedFd, CallError> {
    let socket = Socket::connect(&runtime_dir.join(AGENT_SOCKET));
    let socket = socket.map_err(|error| CallError::Connect(Peer::Agent, error))?;

    rpc::call_on(Peer::Agent, &socket, &Restrict { scope }).await?;
    Ok(socket.into_fd())
}

/// Makes the agent in `runtime_dir` close all connections of `scope`. Call it when a worker that was given one loses its last Pod of the
/// namespace. It does not prevent a later [`open`].
///
/// # Errors
/// Fails if the agent does not respond. An agent that has exited has no connections.
pub async fn revoke(runtime_dir: &Path, scope: Scope) -> Result<(), CallError> {
    rpc::call(Peer::Agent, &runtime_dir.join(AGENT_SOCKET), &Revoke { scope }).await
}

/// Returns the directory in which the guests of `namespace` record their MQTT sessions. Only workers read it.
pub fn mqtt_dir(runtime_dir: &Path, namespace: &str) -> PathBuf {
    runtime_dir.join("mqtt").join(namespace)
}

/// A [`Connector`] for a process that has the agent's socket itself, such as a test.
#[derive(Debug)]
pub struct DirectConnector {
    runtime_dir: PathBuf,
}

impl DirectConnector {
    /// Creates a connector for the agent in `runtime_dir`.
    pub fn shared(runtime_dir: &Path) -> SharedConnector {
        Arc::new(Self { runtime_dir: runtime_dir.to_owned() })
    }
}

impl Connector for DirectConnector {
    fn connect<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, io::Result<OwnedFd>> {
        let scope = Scope { worker: String::new(), namespace: namespace.to_owned() };
        async move { open(&self.runtime_dir, scope).await.map_err(io::Error::other) }.boxed()
    }
}
