//! Builds the request to an HTTP/1.1 backend.
//!
//! The framing headers are derived from the body and never copied from the client, and the `http` crate's types cannot
//! hold line breaks. A client therefore cannot make one request look like two.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version, header, request::Parts};
use http_body::{Body, Frame, SizeHint};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::socket::RawLine;
use crate::{
    downstream::RawTarget,
    proxy::{BodyReader, ProxyError},
};

/// How long a body waits for `100 Continue`, which not every backend sends. curl and Go wait as long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of a request, without its trailers.
pub struct Upload {
    body: BodyReader,
    /// Releases a body that waits for `100 Continue`.
    pub may_continue: Option<CancellationToken>,
    /// Pending while the body is withheld. The first read of the body makes hyper send `100 Continue` to the client.
    withheld: Option<BoxFuture<'static, ()>>,
}

pub fn build(head: &Parts, body: BodyReader) -> Request<Upload> {
    let mut headers = HeaderMap::with_capacity(head.headers.len() + 1);
    let mut declares_length = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
    let mut expects_continue = false;
    for (name, value) in &head.headers {
        if name == header::CONTENT_LENGTH {
            declares_length = true;
        } else if name == header::EXPECT && value.as_bytes().eq_ignore_ascii_case(b"100-continue") {
            // It has no meaning without a body, for a mirror, or in HTTP/1.0 (RFC 9110, 10.1.1).
            expects_continue = body.is_from_client() && !body.is_end_stream() && head.version != Version::HTTP_10;
        } else {
            headers.append(name, value.clone());
        }
    }
    if expects_continue {
        headers.append(header::EXPECT, HeaderValue::from_static("100-continue"));
    }

    match body.size_hint().exact() {
        Some(0) if !declares_length => {}
        Some(length) => {
            headers.insert(header::CONTENT_LENGTH, length.into());
        }
        // Without this header, hyper would drop the body of a GET.
        None => {
            headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
    }

    let may_continue = expects_continue.then(CancellationToken::new);
    let withheld =
        may_continue.clone().map(|token| timeout(CONTINUE_TIMEOUT, token.cancelled_owned()).map(drop).boxed());
    let mut request = Request::new(Upload { body, may_continue, withheld });
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = origin_form(&head.uri);
    *request.headers_mut() = headers;
    request
}

/// Returns the method and target as the client spelled them, if a [`Uri`] cannot hold that.
pub fn raw_line(head: &Parts) -> Option<RawLine> {
    let raw = head.extensions.get::<RawTarget>()?;
    let mut line = [head.method.as_str().as_bytes(), b" ", raw.restore_path(head.uri.path())].concat();
    if let Some(query) = head.uri.query() {
        line.push(b'?');
        line.extend_from_slice(raw.restore_query(query));
    }
    Some(RawLine { unwritten: line.into(), replaces: format!("{} {}", head.method, origin_form(&head.uri)).len() })
}

fn origin_form(uri: &Uri) -> Uri {
    // An empty path equals `/`, but is written as nothing.
    uri.path_and_query().filter(|target| target.as_str() != "/").cloned().map(Uri::from).unwrap_or_default()
}

impl Body for Upload {
    type Data = Bytes;
    type Error = ProxyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ProxyError>>> {
        if let Some(withheld) = &mut self.withheld {
            ready!(withheld.poll_unpin(cx));
            self.withheld = None;
        }
        Pin::new(&mut self.body).poll_frame(cx).map_ok(|frame| Frame::data(frame.into_data().unwrap_or_default()))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
