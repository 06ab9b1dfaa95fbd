//! Accepts connections and dispatches their calls.

use std::{
    collections::HashMap,
    io, iter, mem,
    os::fd::OwnedFd,
    path::Path,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryFutureExt,
    future::{self, BoxFuture},
    stream::{self, FuturesUnordered},
};
use net_utils::unix::{self, SocketError};
use parking_lot::RwLock;
use prost::Message;
use rustix::net::SocketType;
use tokio::{
    net::{UnixListener, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Peer,
    envelope::{self, Envelope},
    restricted_server::{self, Grants},
};
use crate::{
    protocol::{Call, Fault, FaultCode, Method, Revoke, VERSION},
    transport::{FrameReader, Socket},
};

/// Maximum connections that have not sent a request yet. Further clients wait in the listen backlog.
///
/// Connections with running calls do not count, so that slow calls of one method cannot lock out the others. Each handler limits its
/// own concurrency.
const NEW_CONNECTIONS_MAX: usize = 256;
/// A connection is closed unless its first frame arrives within this time.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the response to a probe waits for the other probes of its connection, so that they share a write.
const LINGER: Duration = Duration::from_millis(2);
/// The delay after a failed `accept`, which usually means too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maps an encoded request, its descriptors and the namespace of a restricted connection to an encoded response.
type Handler = Box<dyn Fn(Bytes, Vec<OwnedFd>, Option<&str>) -> BoxFuture<'static, Result<Bytes, Fault>> + Send + Sync>;
pub(super) type Handlers = RwLock<HashMap<Method, Handler>>;

/// A handle with which components add their calls to a socket, also while it is being served.
#[derive(Debug, Clone)]
pub struct Server {
    path: Arc<Path>,
    /// Weak, because a handler may own a component that holds this handle.
    handlers: Weak<Handlers>,
}

impl Server {
    /// Creates the owner-only socket of `role` at `path`. The returned future serves it, and dropping it drops the handlers.
    ///
    /// # Errors
    /// Fails if another process is listening on `path`, or the socket cannot be created.
    pub fn bind(role: Peer, path: &Path) -> Result<(Self, BoxFuture<'static, ()>), SocketError> {
        let listener = UnixListener::from_std(unix::listen(path, SocketType::STREAM)?.into())
            .map_err(|source| SocketError::Io { action: "listen on", path: path.to_owned(), source })?;

        let handlers = Arc::default();
        let server = Self { path: path.into(), handlers: Arc::downgrade(&handlers) };

        let grants = Arc::new(Grants::default());
        let revocable = grants.clone();
        server.handle(move |request: Revoke| {
            revocable.revoke(&request.scope);
            future::ok(())
        });
        Ok((server, accept(listener, role, handlers, grants).boxed()))
    }

    /// The path of the socket.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the handler of the call `C`. Its future is dropped if the client disconnects. A restricted connection reaches it only with
    /// requests that pass [`Call::is_allowed_in`].
    pub fn handle<C, F>(&self, handler: impl Fn(C) -> F + Send + Sync + 'static)
    where
        C: Call,
        F: Future<Output = Result<C::Response, Fault>> + Send + 'static,
    {
        self.handle_with_descriptors(move |request, _| handler(request));
    }

    /// Like [`Self::handle`], for a call that comes with descriptors.
    pub(crate) fn handle_with_descriptors<C, F>(&self, handler: impl Fn(C, Vec<OwnedFd>) -> F + Send + Sync + 'static)
    where
        C: Call,
        F: Future<Output = Result<C::Response, Fault>> + Send + 'static,
    {
        let handler = move |body: Bytes, fds: Vec<OwnedFd>, namespace: Option<&str>| match decode_request::<C>(body) {
            Ok(request) if namespace.is_some_and(|namespace| !request.is_allowed_in(namespace)) => {
                let message = format!("call {:?} is outside the scope of the connection", C::METHOD);
                future::err(Fault::new(FaultCode::Forbidden, message)).boxed()
            }
            Ok(request) => handler(request, fds).map_ok(|response| Bytes::from(response.encode_to_vec())).boxed(),
            Err(fault) => future::err(fault).boxed(),
        };
        if let Some(handlers) = self.handlers.upgrade() {
            handlers.write().insert(C::METHOD, Box::new(handler));
        }
    }
}

pub(super) fn decode_request<C: Call>(body: Bytes) -> Result<C, Fault> {
    if body.len() > C::BYTES_MAX {
        let message = format!("the request has {} bytes, the limit is {}", body.len(), C::BYTES_MAX);
        return Err(Fault::new(FaultCode::Invalid, message));
    }
    C::decode(body).map_err(|error| Fault::new(FaultCode::Invalid, error))
}

async fn accept(listener: UnixListener, role: Peer, handlers: Arc<Handlers>, grants: Arc<Grants>) {
    let new_connections = Arc::new(Semaphore::new(NEW_CONNECTIONS_MAX));
    let next_connection = || async {
        let permit = new_connections.clone().acquire_owned().await.expect("the semaphore is never closed");
        listener.accept().await.map(|(stream, _)| (stream, permit))
    };

    // Dropping this future drops the set, which closes every connection.
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = next_connection() => match accepted {
                Ok((stream, permit)) => {
                    connections.spawn(serve_connection(stream, role, handlers.clone(), grants.clone(), permit));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection to the {role}");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(served) = connections.join_next() => {
                if let Ok(Err(error)) = served
                    && error.kind() != io::ErrorKind::UnexpectedEof
                {
                    tracing::debug!(%error, "a connection to the {role} failed");
                }
            }
        }
    }
}

async fn serve_connection(
    stream: UnixStream,
    role: Peer,
    handlers: Arc<Handlers>,
    grants: Arc<Grants>,
    permit: OwnedSemaphorePermit,
) -> io::Result<()> {
    // Workers wait for each response of the agent. The runtime must respond to a handoff even without a free descriptor.
    let register = if role == Peer::Agent { Socket::register } else { Socket::register_duplex };
    let socket = register(stream.into_std()?.into())?;
    let mut reader = FrameReader::new(&socket, role.limits());
    let first = timeout(FIRST_FRAME_TIMEOUT, reader.read()).await??;
    drop(permit);

    if first.version != VERSION {
        // The header of an empty frame gives the client the version for its error message.
        socket.send(&envelope::encode(Vec::new()), &[]).await?;
        return Err(io::Error::other(format!("the client has protocol version {}", first.version)));
    }

    let requests = envelope::decode(first.payload)?;
    if let [request] = requests.as_slice()
        && request.method() == Method::Restrict
    {
        return restricted_server::serve(&socket, reader, request.clone(), &handlers, &grants).await;
    }

    // A stream keeps a partly read frame when `select!` takes the other branch.
    let mut frames = pin!(stream::unfold(reader, |mut reader| async move { Some((reader.read().await, reader)) }));
    let handlers = &*handlers;
    let start_calls = |requests: Vec<Envelope>, mut fds: Vec<OwnedFd>| {
        requests.into_iter().map(move |request| dispatch(handlers, request, mem::take(&mut fds), None))
    };
    let lingers = requests.first().is_some_and(|request| request.method() == Method::Probe);
    let mut running: FuturesUnordered<_> = start_calls(requests, first.fds).collect();

    loop {
        tokio::select! {
            Some(frame) = frames.next() => {
                // Calls that were sent together start together.
                for frame in iter::once(frame).chain(iter::from_fn(|| frames.next().now_or_never()?)) {
                    let frame = frame?;
                    running.extend(start_calls(envelope::decode(frame.payload)?, frame.fds));
                }
            }
            Some(response) = running.next() => {
                let mut responses = vec![response];
                responses.extend(iter::from_fn(|| running.next().now_or_never()?));
                if lingers && !running.is_empty() {
                    sleep(LINGER).await;
                    responses.extend(iter::from_fn(|| running.next().now_or_never()?));
                }
                socket.send(&envelope::encode(responses), &[]).await?;
            }
        }
    }
}

/// `namespace` is the scope of a restricted connection.
pub(super) fn dispatch(
    handlers: &Handlers,
    request: Envelope,
    fds: Vec<OwnedFd>,
    namespace: Option<&str>,
) -> impl Future<Output = Envelope> + use<> {
    let id = request.id;
    let method = request.method();
    let result = match handlers.read().get(&method) {
        Some(handler) => handler(request.body, fds, namespace),
        None => future::err(Fault::new(FaultCode::Unimplemented, format!("call {method:?} is not available"))).boxed(),
    };
    result.map(move |result| Envelope::response(id, result))
}
