//! The HTTP/2 client.

use std::{
    error::Error,
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use http::{Request, Response, Uri, Version, header, request::Parts};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use ingress_config::BackendProtocol;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::io::InspectReader;

use super::{
    Attempt, AttemptError,
    dialer::{Alpn, Permits},
};
use crate::{
    Stream,
    config::{MAX_HEAD_BYTES, MAX_STREAMS},
    proxy::{BodyReader, Payload, ProxyError, remove_hop_by_hop},
};

/// The receive window of a stream. The connection's window covers all streams, so that slow clients cannot stall the others.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The silence after which a connection with open streams is pinged. TCP keepalive detects a dead node much sooner, but not a hung
/// process. By default, gRPC servers close a connection that is pinged more often than every five minutes.
const PING_INTERVAL: Duration = Duration::from_secs(310);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Only hyper's driver knows the backend's current SETTINGS, so its task shares it. It is `None` once the connection has closed.
type Driver = Arc<Mutex<Option<http2::Connection<TokioIo<Stream>, BodyReader, TokioExecutor>>>>;

/// The pool holds one reference to a connection, and every open stream holds another.
pub struct Connection {
    sender: http2::SendRequest<BodyReader>,
    driver: Driver,
    was_used: AtomicBool,
    /// Set after a failed request, which may be the first sign of a GOAWAY.
    is_retired: AtomicBool,
    _permits: Permits,
}

pub struct Download {
    pub body: Incoming,
    _connection: Arc<Connection>,
}

impl Connection {
    async fn open(attempt: &Attempt<'_>) -> Result<Arc<Self>, AttemptError> {
        let (stream, permits) = attempt.shared.dialer.dial(attempt, Alpn::Http2).await?;
        let (sender, driver) = handshake(stream).await.ok_or(AttemptError::Unprocessed)?;

        let connection =
            Arc::new(Self { sender, driver, was_used: true.into(), is_retired: false.into(), _permits: permits });
        attempt.endpoint.put_http2(attempt.thread, connection.clone());
        Ok(connection)
    }

    pub fn is_usable(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed) && !self.sender.is_closed()
    }

    pub fn has_capacity(self: &Arc<Self>) -> bool {
        let max_streams = self.driver.lock().as_ref().map_or(0, http2::Connection::current_max_send_streams);
        Arc::strong_count(self) <= max_streams.min(MAX_STREAMS as usize)
    }

    /// Whether the connection had a stream since the last call.
    pub fn take_was_used(self: &Arc<Self>) -> bool {
        self.was_used.swap(false, Ordering::Relaxed) || Arc::strong_count(self) > 1
    }
}

async fn handshake(stream: Stream) -> Option<(http2::SendRequest<BodyReader>, Driver)> {
    let (on_first_byte, first_byte) = oneshot::channel();
    let mut on_first_byte = Some(on_first_byte);
    let stream = InspectReader::new(stream, move |bytes: &[u8]| {
        if let Some(sender) = on_first_byte.take_if(|_| !bytes.is_empty()) {
            let _ = sender.send(());
        }
    });

    let (sender, driver) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(STREAM_WINDOW_BYTES * MAX_STREAMS)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .handshake(TokioIo::new(Stream::Other(Box::new(stream))))
        .await
        .ok()?;
    let driver = Arc::new(Mutex::new(Some(driver)));
    tokio::spawn(drive(driver.clone()));

    // Until the server's preface arrives, the connection may be in the accept queue of a listener that is about to close. A
    // request that was sent before that reset could not be retried.
    first_byte.await.ok()?;
    Some((sender, driver))
}

async fn drive(driver: Driver) {
    poll_fn(|cx| match driver.lock().as_mut() {
        // Each open stream reports an error itself.
        Some(connection) => Pin::new(connection).poll(cx).map(drop),
        None => Poll::Ready(()),
    })
    .await;
    *driver.lock() = None;
}

pub async fn send(attempt: Attempt<'_>, head: &Parts, body: BodyReader) -> Result<Response<Payload>, AttemptError> {
    let request = request(head, attempt.upstream.service.protocol, body).ok_or(ProxyError::InvalidHost)?;
    let connection = match attempt.endpoint.share_http2(attempt.thread) {
        Some(connection) => connection,
        None => Connection::open(&attempt).await?,
    };
    connection.was_used.store(true, Ordering::Relaxed);

    let mut response = connection.sender.clone().try_send_request(request).await.map_err(|error| {
        connection.is_retired.store(true, Ordering::Relaxed);
        if error.message().is_some() { AttemptError::Unprocessed } else { classify(error.error()) }
    })?;

    *response.version_mut() = Version::default();
    remove_hop_by_hop(response.headers_mut());
    Ok(response.map(|body| Payload::Http2(Download { body, _connection: connection })))
}

fn request(head: &Parts, protocol: BackendProtocol, body: BodyReader) -> Option<Request<BodyReader>> {
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = head.headers.clone();

    // hyper does not report interim responses, so the body cannot wait for `100 Continue`.
    request.headers_mut().remove(header::EXPECT);

    let host = request.headers_mut().remove(header::HOST)?;
    let scheme = if protocol.uses_tls() { "https" } else { "http" };
    let target = head.uri.path_and_query()?.clone();
    *request.uri_mut() =
        Uri::builder().scheme(scheme).authority(host.as_bytes()).path_and_query(target).build().ok()?;
    Some(request)
}

/// A refused stream, and one after the last stream of a graceful GOAWAY, was not processed (RFC 9113, 8.7).
fn classify(error: &hyper::Error) -> AttemptError {
    tracing::debug!(?error, "HTTP/2 request failed");
    let Some(cause) = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>()) else {
        return AttemptError::Closed;
    };
    match cause.reason() {
        Some(h2::Reason::REFUSED_STREAM) if cause.is_remote() => AttemptError::Unprocessed,
        Some(h2::Reason::NO_ERROR) if cause.is_remote() && cause.is_go_away() => AttemptError::Unprocessed,
        Some(_) if cause.is_library() => ProxyError::InvalidResponse.into(),
        _ => AttemptError::Closed,
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::proxy::RequestBody;

    #[tokio::test(start_paused = true)]
    async fn stream_fails_when_the_backend_ignores_a_ping() {
        let (near, far) = tokio::io::duplex(MAX_HEAD_BYTES);
        tokio::spawn(async move {
            let mut server = h2::server::handshake(far).await.expect("handshake");
            let (_request, mut respond) = server.accept().await.expect("a request").expect("no error");
            let _body = respond.send_response(Response::new(()), false).expect("send");
            let _ = timeout(Duration::from_secs(1), server.accept()).await;
            std::future::pending::<()>().await;
        });
        let (mut sender, _driver) = handshake(Stream::Other(Box::new(near))).await.expect("handshake");
        let request = Request::get("http://app.test/").body(RequestBody::empty().reader().expect("unread"));
        let response = sender.send_request(request.expect("valid")).await.expect("a response");
        let started = Instant::now();

        let body = timeout(PING_INTERVAL * 2, response.collect()).await.expect("timed out");

        assert!(body.is_err() && started.elapsed() >= PING_INTERVAL);
    }
}
