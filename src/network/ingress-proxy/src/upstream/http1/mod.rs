//! The HTTP/1.1 client, on hyper's client connection.
//!
//! The connection has no task of its own. The request's handler polls it, and then the response's body, so dropping
//! either closes it. It is reused only if both messages were complete and no byte is left over.

mod connection;
#[cfg(test)]
mod fuzz;
mod request;
mod socket;
#[cfg(test)]
mod tests;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request::Parts};
use http_body::{Body, Frame};
use hyper::body::Incoming;

use super::{Attempt, AttemptError, dialer::Alpn, endpoint::Endpoint};
use crate::proxy::{BodyReader, Payload, ProxyError, remove_hop_by_hop};
pub use connection::{Connection, Upgraded};

/// Sends a request and receives the response's head.
pub async fn send(attempt: Attempt<'_>, head: &Parts, body: BodyReader) -> Result<Response<Payload>, AttemptError> {
    let connection = match reuse(&attempt, head.method.is_idempotent()) {
        Some(connection) => connection,
        None => Box::pin(open(&attempt)).await?,
    };

    let client = attempt.client.filter(|_| body.is_from_client());
    let relay_interim = |status, headers: HeaderMap| {
        if let Some(client) = client {
            client.send_interim(status, &headers);
        }
    };
    let (mut response, connection) = connection.send(head, body, relay_interim).await?;
    let upgrade = response.headers_mut().remove(header::UPGRADE);
    remove_hop_by_hop(response.headers_mut());

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let was_requested = head.headers.contains_key(header::UPGRADE);
        let (Some(client), Some(protocol), true) = (client, upgrade, was_requested) else {
            return Err(ProxyError::InvalidResponse.into());
        };
        set_upgrade(response.headers_mut(), protocol);
        *client.upgraded.lock() = Some(connection.upgrade().ok_or(ProxyError::InvalidResponse)?);
        return Ok(response.map(|_| Payload::Empty));
    }
    if let Some(protocols) = upgrade.filter(|_| response.status() == StatusCode::UPGRADE_REQUIRED) {
        set_upgrade(response.headers_mut(), protocols);
    }
    Ok(response.map(|body| Payload::Http1(Download::new(body, connection, attempt.endpoint, attempt.thread))))
}

/// Takes a live connection from the pool.
fn reuse(attempt: &Attempt<'_>, is_idempotent: bool) -> Option<Box<Connection>> {
    if attempt.is_retry {
        return None;
    }
    loop {
        let connection = attempt.endpoint.take_http1(attempt.thread)?;
        if connection.is_idle(is_idempotent) {
            return Some(connection);
        }
    }
}

async fn open(attempt: &Attempt<'_>) -> Result<Box<Connection>, AttemptError> {
    let (stream, permits) = attempt.shared.dialer.dial(attempt, Alpn::Http1).await?;
    Connection::new(stream, permits).await
}

fn set_upgrade(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocols);
}

/// The body of a response.
pub struct Download {
    pub body: Incoming,
    /// `None` once it is back in the pool of `endpoint` and `thread`.
    connection: Option<Box<Connection>>,
    endpoint: Arc<Endpoint>,
    thread: usize,
}

impl Download {
    fn new(body: Incoming, connection: Box<Connection>, endpoint: Arc<Endpoint>, thread: usize) -> Self {
        let mut download = Self { body, connection: Some(connection), endpoint, thread };
        download.release_if_reusable();
        download
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, ProxyError>> {
        if let Some(connection) = &mut self.connection {
            connection.drive(cx);
        }
        self.release_if_reusable();
        Pin::new(&mut self.body).poll_frame(cx).map(|frame| frame.transpose().map_err(|_| ProxyError::InvalidResponse))
    }

    fn release_if_reusable(&mut self) {
        if let Some(connection) = self.connection.take_if(|connection| connection.is_reusable()) {
            self.endpoint.put_http1(self.thread, connection);
        }
    }
}
