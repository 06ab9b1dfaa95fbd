//! The handshake of a WebSocket, which the guest accepts or rejects in its response to an `OPEN` event.

pub(super) mod frames;
mod gateway;
mod reader;
mod session;

use std::{net::SocketAddr, sync::Arc};

use futures::FutureExt;
use grip::events::{self, Close, Event};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header, uri::Authority};
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::{
    handshake::server::create_response_with_body, protocol::frame::coding::CloseCode,
};

use self::gateway::Gateway;
use super::{Error, Outcome, Takeover, client::Client, hub::Format, outbox::End, output, read_body};
use crate::http::{HttpServer, Request, text_response};

pub(super) fn is_handshake(request: &Request) -> bool {
    let is_websocket = |protocol: &HeaderValue| protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
    request.method() == Method::GET && request.headers().get(header::UPGRADE).is_some_and(is_websocket)
}

pub(super) async fn open(
    server: &Arc<HttpServer>,
    request: Request,
    local: SocketAddr,
    peer: SocketAddr,
) -> Result<Outcome, Error> {
    let invoker = &server.invoker;
    let received_at = Instant::now();
    let switching = match create_response_with_body(&request, || ()) {
        Ok(response) => response,
        Err(error) => {
            let mut response = text_response(StatusCode::BAD_REQUEST, format!("{error}\n"));
            response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
            return Ok(Outcome::Response(response));
        }
    };

    let (handshake, _) = request.into_parts();
    let client = Client::admit(invoker, Format::WebSocket, true)?;
    let mut gateway = Gateway::new(client, server, &handshake, local, peer)?;
    let response = gateway.send(Some(&Event::Open)).await;
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(events::CONTENT_TYPE.as_bytes())) {
        return Ok(Outcome::Response(response));
    }

    let (mut head, body) = response.into_parts();
    let mut events = read_body(invoker, body).await?;
    if head.status != StatusCode::OK || Event::decode(&mut events).map_err(Error::Events)? != Some(Event::Open) {
        let status = if head.status.is_success() { StatusCode::FORBIDDEN } else { head.status };
        return Ok(Outcome::Response(text_response(status, "the app did not accept the WebSocket\n")));
    }

    let accepted = match may_be_hijacked(&handshake.headers, &head.headers) {
        true => Ok(Some(text_response(StatusCode::FORBIDDEN, CROSS_ORIGIN))),
        false => gateway.accept(&mut head.headers, events, received_at).map(|()| None),
    };
    if let Some(rejection) = accepted.transpose() {
        // The guest counts the client as connected.
        gateway.deliver(Some(Event::Disconnect)).await;
        return rejection.map(Outcome::Response);
    }

    for (name, value) in switching.headers() {
        head.headers.try_insert(name, value.clone()).map_err(|_| grip::Error::Invalid("number of headers"))?;
    }
    let head = output::encode_head(switching.status(), &head.headers);
    Ok(Outcome::Takeover(Takeover(Box::new(|socket| session::serve(gateway, head, socket).boxed()))))
}

const CROSS_ORIGIN: &str = "a WebSocket with credentials from another host needs Access-Control-Allow-Origin with that \
    origin, and Access-Control-Allow-Credentials\n";

/// A browser sends its cookies for any page that opens a WebSocket, and applies no CORS. So that is done here.
fn may_be_hijacked(request: &HeaderMap, response: &HeaderMap) -> bool {
    let has_credentials = request.contains_key(header::COOKIE) || request.contains_key(header::AUTHORIZATION);
    let Some(origin) = request.get(header::ORIGIN).filter(|_| has_credentials) else { return false };

    // Cookies do not depend on the port.
    let origin_url = Uri::try_from(origin.as_bytes()).ok().filter(|url| url.scheme().is_some());
    let host = request.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let hosts = origin_url.as_ref().and_then(Uri::host).zip(host.as_ref());
    let is_same_host = hosts.is_some_and(|(origin, host)| origin.eq_ignore_ascii_case(host.host()));

    let is_allowed = response.get(header::ACCESS_CONTROL_ALLOW_ORIGIN) == Some(origin)
        && response.get(header::ACCESS_CONTROL_ALLOW_CREDENTIALS).is_some_and(|value| value == "true");
    !is_same_host && !is_allowed
}

fn close(code: CloseCode, reason: &str) -> End {
    End::Close(Arc::new(Close::new(Some(code.into()), reason)))
}
