//! One client connection, over HTTP/1 or HTTP/2.

use std::{
    convert::Infallible,
    future::{pending, poll_fn},
    net::{Ipv4Addr, SocketAddr},
    pin::pin,
    sync::{Arc, OnceLock, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use http::{Method, StatusCode, Uri, Version, header, uri::Scheme};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use net_utils::http_limits::MAX_TARGET_BYTES;
use parking_lot::Mutex;
use tokio::{
    io::{self, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::Instrument;
use wasmtime_wasi_http::WasiBody;

use super::{
    Request, Response,
    buffered::prefetch_body,
    client_timeouts::{Activity, ObservedBody},
    connection_memory::{BUFFER_BYTES_MAX, ConnectionMemory, WINDOW_BYTES},
    forwarded::ForwardedProto,
    full_body,
    live::{self, Outcome, Takeover},
    probe::is_probe,
    server::HttpServer,
    text_response,
};
use crate::{
    fairness::Demand,
    network::local_calls::{Offer, Socket, SocketIo},
    trigger::invocation::FailureReason,
};

/// How long a connection stays open for its last bytes after the container has exited.
const LINGER: Duration = Duration::from_secs(5);
/// A FIN means either that the client is gone or that it has finished sending. It gets this long to receive its response.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long after its start a connection without a request can delay the drain, as in Go's `http.Server`.
pub(super) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a body that is not sent, as in response to `HEAD`, is read and discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// The response on a connection for which there is no memory.
const REJECTION: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// An accepted connection.
struct Connection {
    server: Arc<HttpServer>,
    socket: Arc<Socket>,
    activity: Arc<Activity>,
    local: SocketAddr,
    client: SocketAddr,
    forwarded: ForwardedProto,
    /// Decided at the first request.
    offer: OnceLock<Option<Offer>>,
    /// Set by a request whose connection the runtime holds from then on.
    takeover: Mutex<Option<Takeover>>,
}

enum Event {
    Drain,
    FirstRequestTimeout,
    Close,
}

/// Serves `stream` until it closes. Dropping the connection cancels its requests.
pub(super) async fn serve(server: Arc<HttpServer>, stream: TcpStream) {
    let descriptor = match server.invoker.container.descriptors().acquire(Demand::NewWork, 1) {
        Ok(permit) => permit,
        Err(error) => {
            server.invoker.failures.record(FailureReason::Overloaded, error);
            let _ = stream.set_zero_linger();
            return;
        }
    };

    let Some(mut memory) = ConnectionMemory::reserve(&server.invoker.container.memory) else {
        let cause = "connections have used up their share of limits.memory; raise it or add replicas";
        server.invoker.failures.record(FailureReason::Overloaded, cause);
        let _ = timeout(DISCARD_TIMEOUT, reject(stream)).await;
        return;
    };

    let first_request_deadline = Instant::now() + FIRST_REQUEST_TIMEOUT;
    let _ = stream.set_nodelay(true);
    let unspecified = |_| SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let local = stream.local_addr().unwrap_or_else(unspecified);
    let client = stream.peer_addr().unwrap_or_else(unspecified);
    let forwarded = ForwardedProto::new(&stream, client.ip(), server.trusts_forwarded_proto);
    let socket = Socket::new(stream);
    let activity = Activity::new(socket.clone());
    let connection = Arc::new(Connection {
        server,
        socket,
        activity,
        local,
        client,
        forwarded,
        offer: OnceLock::new(),
        takeover: Mutex::default(),
    });

    let service = service_fn(|request| connection.clone().handle(request));
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().half_close(true).max_buf_size(BUFFER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(BUFFER_BYTES_MAX as u32)
        .initial_connection_window_size(WINDOW_BYTES);
    let mut http = pin!(builder.serve_connection(TokioIo::new(SocketIo(connection.socket.clone())), service));

    // The set polls its futures only when they are woken, instead of on every request.
    let mut events = FuturesUnordered::from_iter([
        connection.server.invoker.drain.cancelled().map(|()| Event::Drain).boxed(),
        connection.abandoned().map(|()| Event::Close).boxed(),
    ]);
    let mut needs_shutdown = false;
    let mut awaits_first_request = true;
    poll_fn(|context| {
        while let Poll::Ready(Some(event)) = events.poll_next_unpin(context) {
            match event {
                Event::Drain => {
                    needs_shutdown = true;
                    events.push(sleep_until(first_request_deadline).map(|()| Event::FirstRequestTimeout).boxed());
                }
                Event::FirstRequestTimeout => awaits_first_request = false,
                Event::Close => return Poll::Ready(Ok(())),
            }
        }

        let served = http.as_mut().poll(context);
        if !memory.follow(&connection.activity) || connection.takeover.lock().is_some() {
            return Poll::Ready(Ok(()));
        }
        if served.is_ready() || !needs_shutdown {
            return served;
        }
        // hyper closes a connection on which it has seen no request, even if one is in the socket or on its way.
        if (awaits_first_request && connection.offer.get().is_none()) || connection.socket.has_unread_data() {
            return Poll::Pending;
        }

        needs_shutdown = false;
        http.as_mut().graceful_shutdown();
        let served = http.as_mut().poll(context);
        if connection.takeover.lock().is_some() { Poll::Ready(Ok(())) } else { served }
    })
    .await
    .unwrap_or_else(|error| tracing::debug!(%error, "connection failed"));

    let takeover = connection.takeover.lock().take();
    if let Some(takeover) = takeover {
        takeover.spawn(&connection.server.invoker.container, connection.socket.clone(), descriptor);
    }
}

async fn reject(mut stream: TcpStream) -> io::Result<u64> {
    stream.write_all(REJECTION).await?;
    stream.shutdown().await?;
    // Closing a socket that has unread data would reset the connection, and discard the response.
    io::copy(&mut stream, &mut io::sink()).await
}

impl Connection {
    async fn handle(
        self: Arc<Self>,
        request: http::Request<Incoming>,
    ) -> Result<http::Response<ObservedBody<WasiBody>>, Infallible> {
        let runtime = &self.server.invoker.container.runtime;
        let version = request.version();
        let exchange = self.activity.begin(version);

        // A gRPC stream may have nothing to send for any time.
        let is_grpc = version == Version::HTTP_2
            && request
                .headers()
                .get(header::CONTENT_TYPE)
                .is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        let mut request = match request.body().is_end_stream() {
            // The default body is empty and takes no allocation.
            true => request.map(|_| WasiBody::default()),
            false if is_grpc => request.map(|body| body.map_err(Into::into).boxed_unsync()),
            false => prefetch_body(request, |body| {
                self.activity.begin(version).receive(body).map_err(Into::into).boxed_unsync()
            }),
        };
        if self.forwarded.is_https(request.headers(), &runtime.config.runtime_dir) {
            request.extensions_mut().insert(Scheme::HTTPS);
        }

        let offer = self.offer.get_or_init(|| runtime.local_calls.offer(&self.socket, self.client));
        let is_local = offer.is_some() && self.socket.is_spliced();
        if is_local && !is_probe(&request) {
            self.server.local_requests.fetch_add(1, Ordering::Relaxed);
        }

        let mut response = match live::respond(&self.server, request, self.local, self.client).await {
            Outcome::Response(response) => response,
            Outcome::Takeover(takeover) => {
                *self.takeover.lock() = Some(takeover);
                return pending().await;
            }
        };
        if let Some(offer) = offer.as_ref().filter(|_| !is_local) {
            offer.add_to(response.headers_mut());
        }
        Ok(response.map(|body| exchange.send(body)))
    }

    /// Resolves some time after the client has disconnected or stalled, or the container has exited.
    async fn abandoned(&self) {
        tokio::select! {
            () = self.socket.read_closed().then(|()| sleep(HALF_CLOSE_TIMEOUT)) => {}
            () = self.server.invoker.kill.cancelled().then(|()| sleep(LINGER)) => {}
            () = self.activity.timed_out(&self.server.invoker) => {}
        }
    }
}

/// Handles a request that `client` sent to `local`.
pub(super) async fn respond(
    server: &HttpServer,
    mut request: Request,
    local: SocketAddr,
    client: SocketAddr,
) -> Response {
    let received_at = (!is_probe(&request)).then(|| server.count_request());

    if request.uri().path_and_query().is_some_and(|target| target.as_str().len() > MAX_TARGET_BYTES) {
        return text_response(StatusCode::URI_TOO_LONG, "the path and query are too long\n");
    }
    let Some(uri) = absolute_uri(&request, local) else {
        return text_response(StatusCode::BAD_REQUEST, "invalid Host header\n");
    };
    *request.uri_mut() = uri;

    let is_head = request.method() == Method::HEAD;
    // A disabled span evaluates no field and allocates nothing.
    let span =
        tracing::debug_span!("guest_request", %local, %client, method = %request.method(), path = request.uri().path());
    let response = server.handle(request, client).instrument(span).await;
    if let Some(received_at) = received_at {
        server.invoker.latency.observe(received_at.elapsed());
        if response.status().is_server_error() && response.extensions().get::<FailureReason>().is_none() {
            server.invoker.failures.record_server_error();
        }
    }
    if !is_head {
        return response;
    }

    response.map(|body| {
        discard(body);
        full_body("")
    })
}

/// Reads a body that is not sent. Dropping it would fail the guest's writes, on which many frameworks trap.
pub(super) fn discard(mut body: WasiBody) {
    tokio::spawn(timeout(DISCARD_TIMEOUT, async move { while let Some(Ok(_)) = body.frame().await {} }));
}

/// Completes the request's target with a scheme and an authority. WASI hides the `Host` header from the guest.
///
/// The client chooses the target's own scheme, so only a [`Scheme`] among the request's extensions counts.
fn absolute_uri<B>(request: &http::Request<B>, local: SocketAddr) -> Option<Uri> {
    let authority = match (request.uri().authority(), request.headers().get(header::HOST)) {
        (Some(authority), _) => authority.clone(),
        (None, Some(host)) if !host.is_empty() => host.as_bytes().try_into().ok()?,
        (None, _) => local.to_string().parse().ok()?,
    };

    let path = request.uri().path_and_query().cloned().unwrap_or_else(|| http::uri::PathAndQuery::from_static("/"));
    let scheme = request.extensions().get::<Scheme>().cloned().unwrap_or(Scheme::HTTP);
    Uri::builder().scheme(scheme).authority(authority).path_and_query(path).build().ok()
}
