//! WebSocket over HTTP: sends each event of a connection to the guest as a request, and follows the response.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use grip::{
    KeepAlive,
    control::{self, Control},
    events::{self, Event, Kind, Message},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header, request::Parts, uri::Scheme};
use tokio::time::Instant;

use super::frames;
use crate::{
    http::{
        HttpServer, Request, Response,
        buffered::request_with_body,
        connection,
        live::{
            Error, SIGNATURE, SocketEvent,
            client::Client,
            outbox::{End, Usage},
            read_body,
        },
    },
    trigger::invocation::FailureReason,
};

const EVENTS: HeaderValue = HeaderValue::from_static(events::CONTENT_TYPE);
const CONNECTION_ID: HeaderName = HeaderName::from_static("connection-id");
const KEEP_ALIVE_INTERVAL: HeaderName = HeaderName::from_static("keep-alive-interval");
const CONTENT_BYTES_ACCEPTED: &str = "content-bytes-accepted";
const SET_META_PREFIX: &str = "set-meta-";
/// The headers of the handshake that do not describe a request with events.
const REPLACED_HEADERS: [HeaderName; 10] = [
    header::ACCEPT,
    header::ACCEPT_ENCODING,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::SEC_WEBSOCKET_EXTENSIONS,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
];
/// The limit on the handshake's headers together with the metadata.
const HEADERS_MAX: usize = 256;

/// The guest's side of one WebSocket.
pub(super) struct Gateway {
    pub client: Client,
    server: Arc<HttpServer>,
    local: SocketAddr,
    peer: SocketAddr,
    uri: Uri,
    is_https: bool,
    /// Those of the handshake, and the metadata.
    headers: Vec<(HeaderName, HeaderValue)>,
    /// The start of an event for the client, if the guest has accepted the extension `grip`.
    message_prefix: Option<Box<str>>,
    /// How often the guest wants a request on an idle connection.
    pub poll_interval: Option<Duration>,
    /// Whether the guest wants no further event.
    is_detached: bool,
}

impl Gateway {
    pub fn new(
        client: Client,
        server: &Arc<HttpServer>,
        handshake: &Parts,
        local: SocketAddr,
        peer: SocketAddr,
    ) -> Result<Self, Error> {
        // These are copied, because they are slices of hyper's read buffer.
        let uri = handshake.uri.to_string().parse().unwrap_or_default();
        let kept = handshake.headers.iter().filter(|(name, _)| !REPLACED_HEADERS.contains(name));
        let mut headers: Vec<_> = kept.filter_map(|(name, value)| Some((name.clone(), copy(value)?))).collect();

        let id = server.invoker.container.runtime.config.entropy.uuid();
        headers.extend(HeaderValue::try_from(id).map(|id| (CONNECTION_ID, id)));
        let mut this = Self {
            client,
            server: server.clone(),
            local,
            peer,
            uri,
            is_https: handshake.extensions.get::<Scheme>().is_some(),
            headers,
            message_prefix: None,
            poll_interval: None,
            is_detached: false,
        };
        this.charge_headers()?;
        Ok(this)
    }

    /// Sends one request to the guest.
    pub fn send(&self, event: Option<&Event>) -> impl Future<Output = Response> + use<> {
        let body = event.map(Event::encode).unwrap_or_default();
        let length = body.len();
        let mut request: Request = request_with_body(body);
        if event != Some(&Event::Open) {
            request.extensions_mut().insert(SocketEvent);
        }
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.uri.clone();
        if self.is_https {
            request.extensions_mut().insert(Scheme::HTTPS);
        }

        request.headers_mut().extend(self.headers.iter().cloned());
        request.headers_mut().extend([
            (header::ACCEPT, EVENTS),
            (header::CONTENT_TYPE, EVENTS),
            (header::CONTENT_LENGTH, length.into()),
            (header::SEC_WEBSOCKET_EXTENSIONS, HeaderValue::from_static("grip")),
            SIGNATURE,
        ]);

        let server = self.server.clone();
        let Self { local, peer, .. } = *self;
        async move { connection::respond(&server, request, local, peer).await }
    }

    /// Passes `event` to the guest, or an empty request if there is none. A failure closes the connection, because the client must not
    /// assume that its message has been handled.
    pub async fn deliver(&mut self, event: Option<Event>) {
        if self.is_detached {
            return;
        }

        let invoker = self.server.invoker.clone();
        let _permit = invoker.container.live.clients().event_requests.acquire().await;
        let sent_at = Instant::now();
        let (mut head, body) = self.send(event.as_ref()).await.into_parts();

        let followed = async {
            let body = read_body(&invoker, body).await?;
            if !head.status.is_success() {
                return Err(Error::Recorded(head.extensions.get().copied().unwrap_or(FailureReason::NoResponse)));
            }
            self.follow(&mut head.headers, body, sent_at)
        };
        if let Err(error) = followed.await {
            let close = match error.record(&invoker) {
                FailureReason::Overloaded => super::close(super::CloseCode::Again, "the server is overloaded"),
                _ => super::close(super::CloseCode::Error, "the server failed to handle the message"),
            };
            self.client.outbox().close(close);
        }
    }

    /// Follows the response that accepts the connection, and leaves the headers that are for the client.
    pub fn accept(&mut self, headers: &mut HeaderMap, events: Bytes, sent_at: Instant) -> Result<(), Error> {
        let extensions = headers.remove(header::SEC_WEBSOCKET_EXTENSIONS);
        self.message_prefix = extensions.and_then(|it| grip::hold::message_prefix(it.to_str().ok()?)).map(Into::into);
        self.follow(headers, events, sent_at)?;

        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::CONTENT_TYPE);
        Ok(())
    }

    fn follow(&mut self, headers: &mut HeaderMap, mut events: Bytes, sent_at: Instant) -> Result<(), Error> {
        if headers.contains_key(header::CONTENT_ENCODING) {
            return Err(Error::Encoded);
        }
        if headers.contains_key(CONTENT_BYTES_ACCEPTED) {
            return Err(grip::Error::Unsupported("header", CONTENT_BYTES_ACCEPTED.to_owned()).into());
        }
        if let Some(value) = headers.remove(KEEP_ALIVE_INTERVAL) {
            let seconds = value.to_str().ok().and_then(|value| value.parse::<u32>().ok());
            let seconds = seconds.ok_or(grip::Error::Invalid("Keep-Alive-Interval"))?;
            self.poll_interval = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
        }
        self.take_metadata(headers)?;

        while let Some(event) = Event::decode(&mut events).map_err(Error::Events)? {
            match event {
                Event::Open => {}
                Event::Message(message) => self.follow_message(message, sent_at)?,
                Event::Close(close) => self.client.outbox().close(End::Close(Arc::new(close))),
                Event::Disconnect => {
                    self.is_detached = true;
                    self.client.outbox().close(End::Disconnect);
                }
            }
        }
        Ok(())
    }

    /// Turns each `Set-Meta-NAME` into the `Meta-NAME` of later requests. An empty value removes it.
    fn take_metadata(&mut self, headers: &mut HeaderMap) -> Result<(), Error> {
        let names: Vec<_> = headers.keys().filter(|name| name.as_str().starts_with(SET_META_PREFIX)).cloned().collect();
        if names.is_empty() {
            return Ok(());
        }

        for name in names {
            let value = headers.remove(&name).filter(|value| !value.is_empty());
            let name = HeaderName::try_from(&name.as_str()["set-".len()..]).expect("a part of a name is valid");
            self.headers.retain(|(existing, _)| *existing != name);
            self.headers.extend(value.as_ref().and_then(copy).map(|value| (name, value)));
        }
        self.charge_headers()
    }

    fn charge_headers(&mut self) -> Result<(), Error> {
        if self.headers.len() > HEADERS_MAX {
            return Err(grip::Error::Invalid("number of headers and metadata").into());
        }

        self.headers.shrink_to_fit();
        let text: usize = self.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let target = self.uri.path_and_query().map_or(0, |target| target.as_str().len());
        self.client.set_usage(Usage::Request, size_of_val(&*self.headers) + text + target)
    }

    fn follow_message(&mut self, mut message: Message, sent_at: Instant) -> Result<(), Error> {
        if let Some(prefix) = &self.message_prefix
            && matches!(message.kind(), Kind::Text | Kind::Binary)
        {
            // With an empty prefix, a user's text could be taken for a control message. Only the guest can prevent that.
            if let Some(json) = message.content().strip_prefix(control::PREFIX).filter(|_| message.kind() == Kind::Text)
            {
                return self.follow_control(Control::parse(json)?, sent_at);
            }
            if !message.content().starts_with(prefix.as_bytes()) {
                return Err(grip::Error::Invalid("start of a message, which must be m: or c:").into());
            }
            message = Message::new(message.kind(), message.content().slice(prefix.len()..))?;
        }

        self.client.outbox().send(frames::message(&message));
        Ok(())
    }

    fn follow_control(&mut self, control: Control, sent_at: Instant) -> Result<(), Error> {
        match control {
            Control::Subscribe(subscription) => self.client.subscribe(subscription, sent_at)?,
            Control::Unsubscribe(topic) => self.client.unsubscribe(&topic)?,
            Control::Detach => self.is_detached = true,
            Control::SetUser(user) => self.client.set_user(user)?,
            Control::SetUnusedMeta => {}
            Control::KeepAlive(keep_alive) => {
                let encode = |KeepAlive { content, interval, only_when_idle }| KeepAlive {
                    content: frames::message(&content),
                    interval,
                    only_when_idle,
                };
                self.client.set_keep_alive(keep_alive.map(encode))?;
            }
        }
        Ok(())
    }
}

fn copy(value: &HeaderValue) -> Option<HeaderValue> {
    HeaderValue::from_bytes(value.as_bytes()).ok()
}
