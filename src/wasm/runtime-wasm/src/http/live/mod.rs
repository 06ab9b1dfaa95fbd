//! Holds WebSockets, streams and long polls for a guest, by the [`grip`] protocol. A held connection has no instance.
//!
//! ```text
//!  client ──► guard ──► guest ── Grip-Hold ──► hold ──────┐
//!               └─────► websocket ◄── events ──► guest ───┴─► Client: Outbox ──► socket
//!                                                                       ▲
//!  guest ──► publish ──► agent ──► leader ──► agent ──► hub ────────────┘
//! ```
//!
//! A client receives every message of its topics since its request arrived, in order, or it is disconnected. [`topic_log`]
//! detects the gaps between nodes, and the [`outbox`] those of a slow client.
//!
//! A held HTTP/1 connection leaves hyper, whose buffers would be most of its memory.

mod client;
mod guard;
mod hold;
mod hub;
mod outbox;
mod output;
mod publish;
mod topics;
mod websocket;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock, atomic::Ordering},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, Version};
use http_body_util::{BodyExt, Limited};
use pod_annotations::{AppName, InvalidValue, TOPICS};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use topic_log::App;
use wasmtime_wasi_http::WasiBody;

use self::{client::Clients, topics::AppTopics};
pub(crate) use self::{
    guard::remove_instructions,
    publish::{is_publish_target, publish},
    topics::Topics,
};
use super::{HttpServer, Request, Response, connection, failure_response, text_response};
use crate::{
    container::{environment::ContainerResources, spec::ContainerSpec},
    network::local_calls::Socket,
    trigger::invocation::{FailureReason, Invoker},
};

/// The variable in which GRIP's libraries expect the URL of their proxy.
const URL_VARIABLE: &str = "GRIP_URL";
/// Tells those libraries that a request has passed the proxy. No client can send it, so it needs no signature.
const SIGNATURE: (HeaderName, HeaderValue) = (HeaderName::from_static("grip-sig"), HeaderValue::from_static("coracle"));

/// The request extension that marks an event of an open WebSocket. An overload delays those and does not reject them, because they are few at
/// a time, and a socket's last event cannot be repeated.
#[derive(Clone, Copy)]
pub(super) struct SocketEvent;

/// A container's part in the live connections of its app.
pub(crate) struct Live {
    app: App,
    proxy: Proxy,
    /// These two are created on first use.
    topics: OnceLock<Arc<AppTopics>>,
    clients: OnceLock<Arc<Clients>>,
}

/// The GRIP proxy that [`URL_VARIABLE`] names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proxy {
    Unnamed,
    Runtime,
    /// The runtime leaves the protocol to that proxy.
    External,
}

/// The held connections of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveStats {
    /// The number of open ones.
    pub connections: u64,
    /// The number that were closed because they may have missed a message.
    pub interruptions: u64,
}

impl Live {
    pub fn new(spec: &ContainerSpec) -> Result<Self, InvalidValue> {
        let own = spec.pod.annotations.get(cri::labels::POD_WORKLOAD).unwrap_or(&spec.pod.workload);
        let name = TOPICS.get(&spec.pod.annotations)?.map_or_else(|| own.clone(), |AppName(name)| name);
        let app = App { namespace: spec.pod.namespace.clone(), name };

        let proxy = match spec.env.iter().rfind(|(name, _)| name == URL_VARIABLE) {
            Some((_, url)) if url.parse::<Uri>().is_ok_and(|url| is_publish_target(&url)) => Proxy::Runtime,
            Some((_, url)) if !url.is_empty() => Proxy::External,
            _ => Proxy::Unnamed,
        };
        Ok(Self { app, proxy, topics: OnceLock::new(), clients: OnceLock::new() })
    }

    /// Returns `None` unless the container has held a connection.
    pub fn stats(&self) -> Option<LiveStats> {
        self.clients.get().map(|clients| LiveStats {
            connections: clients.open.load(Ordering::Relaxed),
            interruptions: clients.interruptions.load(Ordering::Relaxed),
        })
    }

    /// Resolves when the connections that have left hyper are closed, which a drain makes them do.
    pub(super) async fn closed(&self) {
        if let Some(clients) = self.clients.get() {
            clients.tasks.close();
            clients.tasks.wait().await;
        }
    }

    fn clients(&self) -> &Arc<Clients> {
        self.clients.get_or_init(Arc::default)
    }
}

impl ContainerResources {
    fn topics(&self) -> &Arc<AppTopics> {
        self.live.topics.get_or_init(|| self.runtime.topics.of(&self.live.app, &self.runtime))
    }
}

/// The result of a client's request.
pub(super) enum Outcome {
    Response(Response),
    /// hyper must drop the connection without a response.
    Takeover(Takeover),
}

/// Serves the rest of an HTTP/1 connection, from the head of its response on.
pub(super) struct Takeover(Box<dyn FnOnce(Arc<Socket>) -> BoxFuture<'static, ()> + Send>);

impl Takeover {
    /// Starts the connection's new task, which keeps `permit` until it ends.
    pub fn spawn(self, container: &ContainerResources, socket: Arc<Socket>, permit: impl Send + 'static) {
        let serving = self.0(socket);
        let task = async move {
            serving.await;
            drop(permit);
        };
        container.live.clients().tasks.spawn_on(task, &container.executors.http);
    }
}

/// The reason why a guest's response cannot be followed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("failed to follow the guest's GRIP response: {0}")]
    Protocol(#[from] grip::Error),
    #[error("the body of the response to a WebSocket event must be empty or have only such events: {0}")]
    Events(grip::Error),
    #[error("failed to read the guest's GRIP response, of up to {limit} bytes: {0}", limit = outbox::QUEUE_BYTES_MAX)]
    Body(tower::BoxError),
    #[error("a held stream or a WebSocket event cannot have a Content-Encoding; do not compress this response")]
    Encoded,
    #[error("a connection can subscribe to at most {} topics", client::TOPICS_MAX)]
    TooManyTopics,
    #[error("held connections have used up their share of limits.memory; raise it or add replicas")]
    Memory,
    #[error(transparent)]
    Shortage(#[from] crate::trigger::invocation::Shortage),
    /// The failure has been counted and logged.
    #[error("the request has failed")]
    Recorded(FailureReason),
}

impl Error {
    fn record(self, invoker: &Invoker) -> FailureReason {
        match self {
            Self::Recorded(reason) => reason,
            Self::Memory | Self::Shortage(_) => invoker.failures.record(FailureReason::Overloaded, self),
            _ => invoker.failures.record(FailureReason::NoResponse, self),
        }
    }
}

/// Handles a request that `client` sent to `local`, and holds its connection if the guest wants that.
pub(super) async fn respond(
    server: &Arc<HttpServer>,
    mut request: Request,
    local: SocketAddr,
    client: SocketAddr,
) -> Outcome {
    let invoker = &server.invoker;
    let proxy = invoker.container.live.proxy;
    let failed = |error: Error| Outcome::Response(failure_response(error.record(invoker)));

    if proxy != Proxy::External {
        if !guard::admit(request.headers_mut()) {
            return Outcome::Response(text_response(StatusCode::BAD_REQUEST, "only the host sends WebSocket events\n"));
        }
        if websocket::is_handshake(&request) {
            // Boxed here and below, so that an ordinary request holds no memory for it.
            return Box::pin(websocket::open(server, request, local, client)).await.unwrap_or_else(failed);
        }
    }
    if proxy == Proxy::Runtime {
        let _ = request.headers_mut().try_insert(SIGNATURE.0, SIGNATURE.1);
    }

    let held = hold::HeldRequest {
        received_at: Instant::now(),
        is_head: request.method() == Method::HEAD,
        is_http1: request.version() < Version::HTTP_2,
    };
    let response = connection::respond(server, request, local, client).await;
    if proxy == Proxy::External || !grip::hold::has_instructions(response.headers()) {
        return Outcome::Response(response);
    }
    Box::pin(held.follow(invoker, response)).await.unwrap_or_else(failed)
}

/// Reads the whole body of a guest's response, which releases the instance.
async fn read_body(invoker: &Invoker, body: WasiBody) -> Result<Bytes, Error> {
    let reading = Limited::new(body, outbox::QUEUE_BYTES_MAX).collect();
    Ok(invoker.wait_for_guest(reading).await.map_err(Error::Recorded)?.map_err(Error::Body)?.to_bytes())
}
