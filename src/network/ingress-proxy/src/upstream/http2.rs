//! The HTTP/2 client.

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use http::{Request, Response, Uri, Version, header, request::Parts};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ingress_config::BackendProtocol;
use tokio::sync::oneshot;
use tokio_util::io::InspectReader;

use super::{
    Attempt, AttemptError,
    dialer::{Alpn, Permits},
};
use crate::{
    config::{MAX_HEAD_BYTES, MAX_STREAMS},
    proxy::{BodyReader, Payload, ProxyError, remove_hop_by_hop},
};

/// The receive window of a stream. The connection's window covers all streams, so that slow clients cannot stall the others.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;

/// The pool holds one reference to a connection, and every open stream holds another.
pub struct Connection {
    sender: http2::SendRequest<BodyReader>,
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
        let (stream, permits) = attempt.client.shared.dialer.dial(attempt, Alpn::Http2).await?;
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
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|_| AttemptError::Unprocessed)?;
        tokio::spawn(driver);
        // Until the server's preface arrives, the connection may be in the accept queue of a listener that is about to close. A
        // request that was sent before that reset could not be retried.
        first_byte.await.map_err(|_| AttemptError::Unprocessed)?;

        let connection = Arc::new(Self { sender, was_used: true.into(), is_retired: false.into(), _permits: permits });
        attempt.endpoint.put_http2(attempt.client.thread, connection.clone());
        Ok(connection)
    }

    pub fn is_usable(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed) && !self.sender.is_closed()
    }

    pub fn has_capacity(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) <= MAX_STREAMS as usize
    }

    /// Whether the connection had a stream since the last call.
    pub fn take_was_used(self: &Arc<Self>) -> bool {
        self.was_used.swap(false, Ordering::Relaxed) || Arc::strong_count(self) > 1
    }
}

pub async fn send(attempt: Attempt<'_>, head: &Parts, body: BodyReader) -> Result<Response<Payload>, AttemptError> {
    let request = request(head, attempt.upstream.service.protocol, body).ok_or(ProxyError::InvalidHost)?;
    let connection = match attempt.endpoint.share_http2(attempt.client.thread) {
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

    let host = request.headers_mut().remove(header::HOST)?;
    let scheme = if protocol == BackendProtocol::Https { "https" } else { "http" };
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
