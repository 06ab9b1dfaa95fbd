//! The HTTP/1.1 client.
//!
//! hyper's client passes requests and responses through channels, and consumes the request. This one runs in the
//! caller's task and borrows the request. An exchange therefore costs one write and one read, with no wake-up and no
//! copy of the headers for a possible retry. Parsing is httparse's, as in hyper.
//!
//! On one core, the proxy forwards 1.2 times as many 13-byte responses as with hyper's connection polled in the same
//! task (median of 20 alternating pairs of `wrk -c64` runs against a minimal backend).
//!
//! A connection is reused only if both messages were complete and no byte is left over.

mod decode;
mod encode;
#[cfg(test)]
mod fuzz;

use std::{
    future::poll_fn,
    io, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Response, StatusCode, header, request::Parts};
use http_body::Frame;
use tokio_util::io::poll_read_buf;

use super::{
    Attempt, AttemptError,
    dialer::{Alpn, Permits},
    endpoint::Endpoint,
};
use crate::{
    Stream,
    downstream::Client,
    proxy::{BodyReader, Payload, ProxyError, remove_hop_by_hop},
};
use decode::{BodyDecoder, HeadScanner};
use encode::Upload;

/// The buffer for a response's head and the start of its body.
const HEAD_READ_BYTES: usize = 4 * 1024;
const BODY_READ_BYTES: usize = 32 * 1024;

pub struct Connection {
    pub stream: Stream,
    /// Received and not yet decoded.
    pub input: BytesMut,
    /// Kept between requests for its capacity.
    output: Vec<u8>,
    _permits: Permits,
}

impl Connection {
    async fn open(attempt: &Attempt<'_>) -> Result<Box<Self>, AttemptError> {
        let (stream, permits) = attempt.shared.dialer.dial(attempt, Alpn::Http1).await?;
        Ok(Box::new(Self { stream, input: BytesMut::new(), output: Vec::new(), _permits: permits }))
    }

    /// Takes a live connection from the pool. A request that cannot be sent twice is worth a syscall for a stricter check.
    fn reuse(attempt: &Attempt<'_>, is_idempotent: bool) -> Option<Box<Self>> {
        if attempt.is_retry {
            return None;
        }
        loop {
            let mut connection = attempt.endpoint.take_http1(attempt.thread)?;
            let is_idle = if is_idempotent { connection.stream.seems_idle() } else { connection.stream.is_idle() };
            if is_idle {
                return Some(connection);
            }
        }
    }

    /// Reads into `input`. Returns 0 at the end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>, capacity: usize) -> Poll<io::Result<usize>> {
        // This reclaims the buffer without allocating if the previous response has been sent.
        self.input.reserve(capacity);
        poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.input)
    }
}

/// Sends a request and receives the response's head. On success, the request's header map is reused for the response.
pub async fn send(attempt: Attempt<'_>, head: &mut Parts, body: BodyReader) -> Result<Response<Payload>, AttemptError> {
    let mut connection = match Connection::reuse(&attempt, head.method.is_idempotent()) {
        Some(connection) => connection,
        None => Box::pin(Connection::open(&attempt)).await?,
    };

    let client = attempt.client.filter(|_| body.is_from_client());
    let mut upload = Upload::start(head, body, &mut connection.output);
    let mut scanner = HeadScanner::default();
    let received = poll_fn(|cx| poll_head(client, &mut connection, &mut upload, &mut scanner, cx)).await?;

    let requested_upgrade = head.headers.remove(header::UPGRADE);
    let mut headers = mem::take(&mut head.headers);
    headers.clear();
    let decode::Head { mut response, decoder, keep_alive } = decode::head(&received, &head.method, headers)?;
    let upgrade = response.headers_mut().remove(header::UPGRADE);
    remove_hop_by_hop(response.headers_mut());

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let protocol =
            requested_upgrade.and(upgrade).filter(|_| upload.is_complete()).ok_or(ProxyError::InvalidResponse)?;
        set_upgrade(&mut response, protocol);
        *client.ok_or(ProxyError::InvalidResponse)?.upgraded.lock() = Some(connection);
        return Ok(response.map(|()| Payload::Empty));
    }
    if let Some(protocols) = upgrade.filter(|_| response.status() == StatusCode::UPGRADE_REQUIRED) {
        set_upgrade(&mut response, protocols);
    }
    // A backend that accepts the request without `100 Continue` may read the body while it responds.
    if response.status().is_success() {
        upload.release_body();
    }

    let pool = keep_alive.then_some((attempt.endpoint, attempt.thread));
    let mut download = Download { connection: Some(connection), upload, decoder, pool };
    download.release_if_complete();
    Ok(response.map(|()| Payload::Http1(download)))
}

fn set_upgrade(response: &mut Response<()>, protocols: HeaderValue) {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(header::UPGRADE, protocols);
}

/// Sends the request while it waits for the head of the final response, which may arrive before the request is complete.
fn poll_head(
    client: Option<&Client>,
    connection: &mut Connection,
    upload: &mut Upload,
    scanner: &mut HeadScanner,
    cx: &mut Context<'_>,
) -> Poll<Result<Bytes, AttemptError>> {
    upload.advance(&mut connection.stream, &mut connection.output, cx)?;

    loop {
        let mut may_continue = false;
        let head = scanner.final_head(&mut connection.input, |interim| {
            if interim.status() == StatusCode::CONTINUE && upload.expects_continue() {
                may_continue = true;
            } else if let Some(client) = client {
                client.send_interim(interim.status(), interim.headers());
            }
        })?;
        if may_continue {
            upload.release_body();
            upload.advance(&mut connection.stream, &mut connection.output, cx)?;
        }

        if let Some(head) = head {
            return Poll::Ready(Ok(head));
        }
        if let Ok(0) | Err(_) = ready!(connection.poll_fill(cx, HEAD_READ_BYTES)) {
            return Poll::Ready(Err(match (connection.input.is_empty(), upload.has_started()) {
                (true, false) => AttemptError::Unprocessed,
                (true, true) => AttemptError::Closed,
                (false, _) => ProxyError::InvalidResponse.into(),
            }));
        }
    }
}

/// The body of a response.
pub struct Download {
    /// `None` once the body is complete.
    connection: Option<Box<Connection>>,
    upload: Upload,
    decoder: BodyDecoder,
    /// The endpoint and thread whose pool gets the connection back, if the response allows that.
    pool: Option<(Arc<Endpoint>, usize)>,
}

impl Download {
    pub fn remaining(&self) -> Option<u64> {
        self.decoder.remaining()
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, ProxyError>> {
        let Some(connection) = &mut self.connection else { return Poll::Ready(Ok(None)) };
        self.upload.advance(&mut connection.stream, &mut connection.output, cx)?;

        let frame = loop {
            let frame = self.decoder.decode(&mut connection.input)?;
            if frame.is_some() || self.decoder.remaining() == Some(0) {
                break frame;
            }
            match ready!(connection.poll_fill(cx, BODY_READ_BYTES)) {
                Ok(0) => self.decoder.end_of_stream()?,
                Ok(_) => {}
                // Many TLS servers close without close_notify. nginx and Go accept that too.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => self.decoder.end_of_stream()?,
                Err(_) => return Poll::Ready(Err(ProxyError::InvalidResponse)),
            }
        };

        self.release_if_complete();
        Poll::Ready(Ok(frame))
    }

    fn release_if_complete(&mut self) {
        if self.decoder.remaining() == Some(0)
            && let Some(connection) = self.connection.take()
            && let Some((endpoint, thread)) = self.pool.take()
            && self.upload.is_complete()
            && connection.input.is_empty()
        {
            endpoint.put_http1(thread, connection);
        }
    }
}
