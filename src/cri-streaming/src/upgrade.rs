//! The moment in which an HTTP connection becomes one of streams: as client and as server.

use std::fmt::Display;

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri,
    header::{CONNECTION, CONTENT_TYPE, HOST, SEC_WEBSOCKET_PROTOCOL, UPGRADE},
};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{client::conn::http1, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

/// In which clients that speak SPDY offer what their streams mean.
pub const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// What the protocol below is called.
pub const SPDY: &str = "SPDY/3.1";

/// A refusal is a text.
const REFUSAL_BYTES_MAX: usize = 64 * 1024;

/// An answer that is not the one hoped for.
pub fn refusal(status: StatusCode, why: impl Display) -> Response<String> {
    let mut response = Response::new(why.to_string());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Everything that a header lists, in one line or several.
pub fn listed<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Vec<&'h str> {
    let lines = headers.get_all(name).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|word| !word.is_empty()).collect()
}

/// Whether a client wants to speak WebSocket.
pub fn is_websocket(headers: &HeaderMap) -> bool {
    listed(headers, &UPGRADE).iter().any(|word| word.eq_ignore_ascii_case("websocket"))
}

/// Whether a client wants to speak SPDY.
pub fn is_spdy(headers: &HeaderMap) -> bool {
    listed(headers, &UPGRADE).iter().any(|word| word.eq_ignore_ascii_case(SPDY))
}

/// Agrees to an upgrade to `protocol`, with further headers.
pub fn agreed(protocol: &'static str, headers: &[(HeaderName, &str)]) -> Response<String> {
    let mut response = Response::new(String::new());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let answer = response.headers_mut();
    answer.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    answer.insert(UPGRADE, HeaderValue::from_static(protocol));
    for (name, value) in headers {
        if let Ok(value) = HeaderValue::from_str(value) {
            answer.insert(name.clone(), value);
        }
    }
    response
}

/// Headers by which a connection is upgraded, as a client sent them.
pub fn asked(headers: &HeaderMap) -> HeaderMap {
    let own = |name: &HeaderName| {
        [CONNECTION, UPGRADE, STREAM_PROTOCOL].contains(name) || name.as_str().starts_with("sec-websocket-")
    };
    headers.iter().filter(|(name, _)| own(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Headers by which a client asks for SPDY with streams of that protocol.
pub fn ask_for_spdy(protocol: &'static str) -> HeaderMap {
    [(CONNECTION, "Upgrade"), (UPGRADE, SPDY), (STREAM_PROTOCOL, protocol)]
        .into_iter()
        .map(|(name, value)| (name, HeaderValue::from_static(value)))
        .collect()
}

/// Asks the server at `url` for an upgrade; gives back its headers and the connection.
///
/// # Errors
/// With what the server answers otherwise, or why it is not reached.
pub async fn ask(
    url: &str,
    method: Method,
    headers: HeaderMap,
) -> Result<(HeaderMap, TokioIo<Upgraded>), Response<String>> {
    let unreachable = |why: &dyn Display| {
        refusal(StatusCode::BAD_GATEWAY, format!("the runtime's streams at {url} cannot be reached: {why}"))
    };
    let uri: Uri = url.parse().map_err(|error| unreachable(&error))?;
    if uri.scheme_str() != Some("http") {
        return Err(unreachable(&"it has to be http, on this machine"));
    }
    let authority = uri.authority().ok_or_else(|| unreachable(&"it has no address"))?;
    let port = authority.port_u16().unwrap_or(80);
    let host = authority.host().trim_matches(['[', ']']);
    let connection = TcpStream::connect((host, port)).await.map_err(|error| unreachable(&error))?;
    connection.set_nodelay(true).map_err(|error| unreachable(&error))?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(connection)).await.map_err(|error| unreachable(&error))?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection to the runtime's streams ended");
        }
    });
    let mut request = Request::new(Empty::<Bytes>::new());
    *request.method_mut() = method;
    *request.uri_mut() = uri.path_and_query().map_or_else(Uri::default, |path| Uri::from(path.clone()));
    *request.headers_mut() = headers;
    if let Ok(host) = authority.as_str().parse() {
        request.headers_mut().insert(HOST, host);
    }
    let mut response = sender.send_request(request).await.map_err(|error| unreachable(&error))?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = response.status();
        let body = Limited::new(response.into_body(), REFUSAL_BYTES_MAX).collect().await;
        let text = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned());
        return Err(refusal(status, text.unwrap_or_else(|error| error.to_string())));
    }
    let upgraded = hyper::upgrade::on(&mut response).await.map_err(|error| unreachable(&error))?;
    Ok((response.headers().clone(), TokioIo::new(upgraded)))
}

/// The first protocol that a WebSocket client offers and `known` has. Who offers none speaks the one without a name.
pub fn websocket_protocol<'k>(headers: &HeaderMap, known: &[&'k str]) -> Option<&'k str> {
    let offered = listed(headers, &SEC_WEBSOCKET_PROTOCOL);
    let offered = if offered.is_empty() { vec![""] } else { offered };
    offered.into_iter().find_map(|offer| known.iter().find(|known| **known == offer).copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_may_be_in_one_line_or_several() {
        let mut headers = HeaderMap::new();
        headers.append(UPGRADE, HeaderValue::from_static("WebSocket"));
        headers.append(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("x, v5.channel.k8s.io"));
        headers.append(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("v4.channel.k8s.io"));
        headers.insert(HOST, HeaderValue::from_static("server"));
        assert!(is_websocket(&headers) && !is_spdy(&headers));
        assert_eq!(websocket_protocol(&headers, &["v4.channel.k8s.io"]), Some("v4.channel.k8s.io"));
        assert_eq!(
            websocket_protocol(&headers, &["v4.channel.k8s.io", "v5.channel.k8s.io"]),
            Some("v5.channel.k8s.io")
        );
        assert_eq!(websocket_protocol(&headers, &["v1", ""]), None);
        assert_eq!(websocket_protocol(&HeaderMap::new(), &["v1", ""]), Some(""));
        assert_eq!(asked(&headers).len(), 3, "the host is another");
    }

    #[tokio::test]
    async fn who_cannot_be_asked_is_named() {
        for (url, why) in [("https://127.0.0.1/x", "http"), ("/exec/x", "http"), ("http://127.0.0.1:1/x", "refused")] {
            let refused = ask(url, Method::GET, HeaderMap::new()).await.expect_err("nobody is there");
            assert!(refused.status() == 502 && refused.body().contains(why), "{}", refused.body());
        }
    }
}
