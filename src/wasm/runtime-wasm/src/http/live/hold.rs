//! Holds a response that has `Grip-Hold`, as a stream or as a long poll.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use grip::{
    KeepAlive,
    hold::{Instructions, Mode},
};
use http::{HeaderValue, header, response::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, sleep};

use super::{
    Error, Outcome, Takeover,
    client::Client,
    hub::Format,
    outbox::{End, Usage},
    output::{self, CLOSE_TIMEOUT},
    read_body,
};
use crate::{
    http::{Response, full_body},
    network::local_calls::{Socket, SocketIo},
    trigger::invocation::Invoker,
};

/// A comment, which an `EventSource` ignores. Writing it finds a dead client, and keeps proxies from closing an idle stream.
const EVENT_STREAM_KEEP_ALIVE: KeepAlive<Bytes> =
    KeepAlive { content: Bytes::from_static(b":\n"), interval: Duration::from_secs(25), only_when_idle: true };

/// The properties of a request that decide how its connection is held.
pub(super) struct HeldRequest {
    pub received_at: Instant,
    pub is_head: bool,
    pub is_http1: bool,
}

impl HeldRequest {
    /// Follows the `Grip-*` headers of `response`.
    pub async fn follow(self, invoker: &Arc<Invoker>, response: Response) -> Result<Outcome, Error> {
        let (mut head, body) = response.into_parts();
        let Instructions { mode, status, subscriptions, user, keep_alive } = Instructions::take(&mut head.headers)?;
        head.status = status.unwrap_or(head.status);
        let Some(mode) = mode.filter(|_| !self.is_head) else {
            return Ok(Outcome::Response(Response::from_parts(head, body)));
        };

        let body = read_body(invoker, body).await?;
        head.headers.remove(header::CONTENT_LENGTH);
        let format = if mode == Mode::Stream { Format::Stream } else { Format::Response };
        let mut client = Client::admit(invoker, format, self.is_http1)?;
        match mode {
            // The guest's body precedes all messages.
            Mode::Stream => client.outbox().send(body.clone()),
            Mode::Response(_) => client.set_usage(Usage::Request, body.len())?,
        }
        if client.outbox().end().is_some() {
            return Err(Error::Memory);
        }

        client.set_user(user)?;
        for subscription in subscriptions {
            client.subscribe(subscription, self.received_at)?;
        }
        match mode {
            Mode::Stream => self.stream(client, head, keep_alive),
            Mode::Response(timeout) => Ok(Outcome::Response(long_poll(client, head, body, timeout).await)),
        }
    }

    fn stream(
        self,
        mut client: Client,
        mut head: Parts,
        keep_alive: Option<KeepAlive<Bytes>>,
    ) -> Result<Outcome, Error> {
        if head.headers.contains_key(header::CONTENT_ENCODING) {
            return Err(Error::Encoded);
        }

        let content_type = head.headers.get(header::CONTENT_TYPE);
        let is_event_stream = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"));
        client.set_keep_alive(keep_alive.or(is_event_stream.then_some(EVENT_STREAM_KEEP_ALIVE)))?;
        // A cache would keep the response, and make other clients wait for its end.
        if let Ok(entry) = head.headers.try_entry(header::CACHE_CONTROL) {
            let _ = entry.or_try_insert(HeaderValue::from_static("no-cache"));
        }

        if self.is_http1 {
            // The end of the connection is the end of the body, so all clients get the same bytes, without chunks.
            let _ = head.headers.try_insert(header::CONNECTION, HeaderValue::from_static("close"));
            let head = output::encode_head(head.status, &head.headers);
            return Ok(Outcome::Takeover(Takeover(Box::new(|socket| serve_stream(client, head, socket).boxed()))));
        }

        let drained = client.close_on_drain();
        let frames = stream::unfold(client, |client| async {
            let bytes = client.outbox().next().await.ok()?;
            Some((Ok(Frame::data(bytes)), client))
        });
        let body = StreamBody::new(frames.take_until(drained)).boxed_unsync();
        Ok(Outcome::Response(Response::from_parts(head, body)))
    }
}

async fn serve_stream(client: Client, head: Bytes, socket: Arc<Socket>) {
    let mut input = SocketIo(socket.clone());
    let mut socket = SocketIo(socket);
    tokio::select! {
        biased;
        _ = output::write_outbox(&mut socket, head, client.outbox()) => {}
        () = output::discard_input(&mut input) => {}
        () = client.close_on_drain().then(|()| Box::pin(sleep(CLOSE_TIMEOUT))) => {}
    }

    drop(client);
    output::shut_down(&mut socket).await;
}

/// Returns the first published response. On a timeout, a gap or a drain, it returns the guest's, and the client polls again.
async fn long_poll(client: Client, mut head: Parts, mut body: Bytes, timeout: Duration) -> Response {
    let end = tokio::select! {
        end = client.outbox().next() => end.err(),
        () = client.close_on_drain() => None,
        () = sleep(timeout) => None,
    };

    if let Some(End::Response(published)) = end {
        head.status = published.status;
        body = published.body.clone();
        for name in published.headers.keys().chain([&header::CONTENT_ENCODING]) {
            head.headers.remove(name);
        }
        // The guest could not set those either.
        let forbidden = wasmtime_wasi_http::DEFAULT_FORBIDDEN_HEADERS;
        for (name, value) in &published.headers {
            if !forbidden.contains(name) && name != header::CONTENT_LENGTH {
                let _ = head.headers.try_append(name, value.clone());
            }
        }
    }
    Response::from_parts(head, full_body(body))
}
