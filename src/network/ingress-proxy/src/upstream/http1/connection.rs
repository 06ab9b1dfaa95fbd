//! hyper's connection to a backend, and the checks that a proxy adds to its responses.

use std::{
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode, Version, header, request::Parts};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use super::{
    request::{self, Upload},
    socket::Socket,
};
use crate::{
    Stream,
    config::MAX_HEAD_BYTES,
    proxy::{BodyReader, ProxyError, remove_hop_by_hop},
    upstream::{AttemptError, Permits},
};

const MAX_HEADERS: usize = 200;

pub struct Connection {
    sender: http1::SendRequest<Upload>,
    driver: http1::Connection<TokioIo<Socket>, Upload>,
    socket: Socket,
    interim: Arc<Mutex<Interim>>,
    /// Whether `driver` has finished.
    is_closed: bool,
    /// hyper would send HTTP/1.0 after such a response with `Connection: keep-alive`.
    is_http10: bool,
    permits: Permits,
}

/// A connection after a 101 response.
pub struct Upgraded {
    pub stream: Stream,
    /// Received after the response.
    pub input: Bytes,
    _permits: Permits,
}

/// The interim responses to the current request.
#[derive(Default)]
struct Interim {
    unsent: Vec<(StatusCode, HeaderMap)>,
    /// Their approximate size. It has the limit of a head, so that they cannot go on forever.
    bytes: usize,
}

impl Connection {
    pub async fn new(stream: Stream, permits: Permits) -> Result<Box<Self>, AttemptError> {
        let socket = Socket::new(stream);
        let (sender, driver) = http1::Builder::new()
            // A proxy must remove whitespace before a colon (RFC 9112, 5.1).
            .allow_spaces_after_header_name_in_responses(true)
            .max_headers(MAX_HEADERS)
            .max_header_size(MAX_HEAD_BYTES)
            .max_buf_size(MAX_HEAD_BYTES)
            .handshake(TokioIo::new(socket.clone()))
            .await
            .map_err(|_| AttemptError::Unprocessed)?;
        let interim = Arc::default();
        Ok(Box::new(Self { sender, driver, socket, interim, is_closed: false, is_http10: false, permits }))
    }

    /// Checks a pooled connection. A request that cannot be sent twice is worth a syscall for a stricter check.
    pub fn is_idle(&self, is_idempotent: bool) -> bool {
        let stream = &mut self.socket.lock().stream;
        if is_idempotent { stream.seems_idle() } else { stream.is_idle() }
    }

    pub fn is_reusable(&self) -> bool {
        !self.is_closed && !self.is_http10 && self.sender.is_ready() && self.socket.lock().is_flushed
    }

    /// Transfers both messages as far as possible. hyper reports an error through the response or its body.
    pub fn drive(&mut self, cx: &mut Context<'_>) {
        self.is_closed = self.is_closed || self.driver.poll_without_shutdown(cx).is_ready();
    }

    /// Sends a request until the head of the final response arrives, which may be before the request is complete.
    pub async fn send(
        mut self: Box<Self>,
        head: &Parts,
        body: BodyReader,
        mut on_interim: impl FnMut(StatusCode, HeaderMap),
    ) -> Result<(Response<Incoming>, Box<Self>), AttemptError> {
        let mut request = request::build(head, body);
        let may_continue = request.body().may_continue.clone();
        self.socket.lock().start_request(request::raw_line(head));

        self.interim.lock().bytes = 0;
        let interim = self.interim.clone();
        let on_continue = may_continue.clone();
        hyper::ext::on_informational(&mut request, move |response| {
            let mut interim = interim.lock();
            interim.bytes += head_bytes(response.headers());
            match &on_continue {
                Some(token) if response.status() == StatusCode::CONTINUE => token.cancel(),
                _ if interim.bytes > MAX_HEAD_BYTES => {}
                _ => interim.unsent.push((response.status(), response.headers().clone())),
            }
        });

        let mut response = pin!(self.sender.send_request(request));
        let response = poll_fn(|cx| {
            self.drive(cx);

            let mut interim = self.interim.lock();
            if interim.bytes > MAX_HEAD_BYTES {
                return Poll::Ready(Err(ProxyError::InvalidResponse));
            }
            for (status, mut headers) in interim.unsent.drain(..) {
                remove_hop_by_hop(&mut headers);
                headers.remove(header::CONTENT_LENGTH);
                on_interim(status, headers);
            }

            match response.as_mut().poll(cx) {
                Poll::Ready(Err(error)) if error.is_parse() => Poll::Ready(Err(ProxyError::InvalidResponse)),
                Poll::Ready(result) => Poll::Ready(Ok(result.ok())),
                Poll::Pending if self.is_closed => Poll::Ready(Ok(None)),
                Poll::Pending => Poll::Pending,
            }
        });
        let Some(mut response) = response.await? else { return Err(self.into_error()) };

        check_framing(&head.method, &mut response)?;
        // A backend that accepts the request without `100 Continue` may read the body while it responds.
        if let Some(token) = may_continue.filter(|_| response.status().is_success()) {
            token.cancel();
        }
        self.is_http10 = response.version() == Version::HTTP_10;
        *response.version_mut() = Version::default();
        // hyper's server would repeat the backend's reason phrase.
        response.extensions_mut().clear();
        Ok((response, self))
    }

    /// Returns `None` unless the whole request was sent before the 101 response.
    pub fn upgrade(self: Box<Self>) -> Option<Box<Upgraded>> {
        if !self.is_closed || !self.socket.lock().is_flushed {
            return None;
        }
        let input = self.driver.into_parts().read_buf;
        Some(Box::new(Upgraded { stream: self.socket.into_stream()?, input, _permits: self.permits }))
    }

    /// Classifies a connection that closed before the end of a response's head.
    fn into_error(self: Box<Self>) -> AttemptError {
        let has_started = self.socket.lock().has_started;
        if !has_started {
            AttemptError::Unprocessed
        } else if self.driver.into_parts().read_buf.is_empty() {
            AttemptError::Closed
        } else {
            ProxyError::InvalidResponse.into()
        }
    }
}

/// The size of a response's head without its reason phrase.
fn head_bytes(headers: &HeaderMap) -> usize {
    let lines = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
    "HTTP/1.1 100\r\n\r\n".len() + lines.sum::<usize>()
}

/// Rejects the ambiguous framing that hyper would resolve (RFC 9112, 6.3), and merges repeated equal lengths.
fn check_framing(method: &Method, response: &mut Response<Incoming>) -> Result<(), ProxyError> {
    let has_body = method != Method::HEAD && !matches!(response.status().as_u16(), 101 | 204 | 304);
    let headers = response.headers_mut();
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).into_iter();
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).into_iter();

    let is_valid = match (codings.next(), lengths.next()) {
        (None, None) => true,
        (Some(coding), None) => coding.as_bytes().eq_ignore_ascii_case(b"chunked") && codings.next().is_none(),
        (None, Some(first)) => {
            let is_number =
                first.to_str().is_ok_and(|digits| !digits.starts_with('+') && digits.parse::<u64>().is_ok());
            let is_valid = is_number && lengths.all(|other| other == first);
            if is_valid && headers.len() > headers.keys_len() {
                headers.insert(header::CONTENT_LENGTH, first.clone());
            }
            is_valid
        }
        (Some(_), Some(_)) => false,
    };

    if !is_valid {
        if has_body {
            return Err(ProxyError::InvalidResponse);
        }
        headers.remove(header::CONTENT_LENGTH);
    }
    Ok(())
}
