//! HTTP clients.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{StreamExt, channel::mpsc};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{HOST, Proxy, within};
use crate::Io;

pub type RequestBody = BoxBody<Bytes, Infallible>;

/// One client connection.
pub enum Client {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Client {
    pub async fn http1(stream: impl Io + 'static) -> Self {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.expect("handshake");
        tokio::spawn(connection);
        Self::Http1(sender)
    }

    pub async fn http2(stream: impl Io + 'static) -> Self {
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.expect("handshake");
        tokio::spawn(connection);
        Self::Http2(sender)
    }

    /// Sends a request, for `HOST` unless it has a `Host` header, and returns at the response's head.
    pub async fn start(&mut self, mut request: Request<RequestBody>) -> Response<Incoming> {
        let host = request.headers_mut().remove("host").unwrap_or(HOST.parse().expect("valid"));
        let response = match self {
            Self::Http1(sender) => {
                request.headers_mut().insert("host", host);
                within(sender.ready()).await.expect("the connection is open");
                within(sender.send_request(request)).await
            }
            Self::Http2(sender) => {
                *request.uri_mut() =
                    format!("http://{}{}", host.to_str().expect("ASCII"), request.uri()).parse().expect("valid");
                within(sender.send_request(request)).await
            }
        };
        response.expect("a response")
    }

    pub async fn send(&mut self, request: http::request::Builder, body: impl Into<Bytes>) -> Response<String> {
        let (head, body) = self.start(request.body(Full::new(body.into()).boxed()).expect("valid")).await.into_parts();
        let body = within(body.collect()).await.expect("a complete body").to_bytes();
        Response::from_parts(head, String::from_utf8(body.into()).expect("UTF-8"))
    }

    pub async fn get(&mut self, path: &str) -> Response<String> {
        self.send(Request::get(path), "").await
    }
}

/// A body of unknown length, which ends when the sender is dropped.
pub fn streaming_body() -> (mpsc::UnboundedSender<Bytes>, RequestBody) {
    let (sender, chunks) = mpsc::unbounded();
    (sender, BodyExt::boxed(StreamBody::new(chunks.map(|chunk| Ok(Frame::data(chunk))))))
}

impl Proxy {
    pub async fn client(&self) -> Client {
        Client::http1(self.connect().await).await
    }

    pub async fn http2_client(&self) -> Client {
        Client::http2(self.connect().await).await
    }

    pub async fn get(&self, path: &str) -> Response<String> {
        self.client().await.get(path).await
    }

    /// Sends `request` verbatim, and reads until the proxy closes the connection.
    pub async fn exchange(&self, request: &str) -> String {
        let (mut socket, mut response) = (self.connect().await, String::new());
        socket.write_all(request.as_bytes()).await.expect("write");
        within(socket.read_to_string(&mut response)).await.expect("read");
        response
    }
}
