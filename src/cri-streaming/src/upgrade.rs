//! HTTP upgrade handshakes for SPDY and WebSocket, as client and as server.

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

/// The header in which SPDY clients offer stream protocols.
pub const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// The `Upgrade` token of SPDY.
pub const SPDY: &str = "SPDY/3.1";

/// Maximum size of an error body read from the runtime.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;

/// Builds a plain-text error response.
pub fn error_response(status: StatusCode, cause: impl Display) -> Response<String> {
    let mut response = Response::new(cause.to_string());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Returns the comma-separated values of a header, across all its lines.
pub fn header_values<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Vec<&'h str> {
    let lines = headers.get_all(name).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|value| !value.is_empty()).collect()
}

/// Whether the request asks for a WebSocket upgrade.
pub fn is_websocket(headers: &HeaderMap) -> bool {
    header_values(headers, &UPGRADE).iter().any(|value| value.eq_ignore_ascii_case("websocket"))
}

/// Whether the request asks for a SPDY upgrade.
pub fn is_spdy(headers: &HeaderMap) -> bool {
    header_values(headers, &UPGRADE).iter().any(|value| value.eq_ignore_ascii_case(SPDY))
}

/// Builds a 101 response that switches to `protocol`, with additional `headers`.
pub fn switching_protocols(protocol: &'static str, headers: &[(HeaderName, &str)]) -> Response<String> {
    let mut response = Response::new(String::new());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response_headers.insert(UPGRADE, HeaderValue::from_static(protocol));
    for (name, value) in headers {
        if let Ok(value) = HeaderValue::from_str(value) {
            response_headers.insert(name.clone(), value);
        }
    }
    response
}

/// Returns only the headers that belong to the upgrade handshake.
pub fn upgrade_headers(headers: &HeaderMap) -> HeaderMap {
    let is_upgrade_header = |name: &HeaderName| {
        [CONNECTION, UPGRADE, STREAM_PROTOCOL].contains(name) || name.as_str().starts_with("sec-websocket-")
    };
    headers
        .iter()
        .filter(|(name, _)| is_upgrade_header(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Builds the request headers for a SPDY upgrade with the stream protocol `protocol`.
pub fn spdy_request_headers(protocol: &'static str) -> HeaderMap {
    [(CONNECTION, "Upgrade"), (UPGRADE, SPDY), (STREAM_PROTOCOL, protocol)]
        .into_iter()
        .map(|(name, value)| (name, HeaderValue::from_static(value)))
        .collect()
}

/// Sends an upgrade request to `url`. Returns the response headers and the upgraded connection.
///
/// # Errors
/// Returns a response for the client: the server's own if it does not upgrade, or 502 if it is unreachable.
pub async fn request_upgrade(
    url: &str,
    method: Method,
    headers: HeaderMap,
) -> Result<(HeaderMap, TokioIo<Upgraded>), Response<String>> {
    let unreachable = |cause: &dyn Display| {
        error_response(
            StatusCode::BAD_GATEWAY,
            format!("failed to reach the runtime's streaming server at {url}: {cause}"),
        )
    };
    let uri: Uri = url.parse().map_err(|error| unreachable(&error))?;
    if uri.scheme_str() != Some("http") {
        return Err(unreachable(&"the URL scheme must be http"));
    }

    let authority = uri.authority().ok_or_else(|| unreachable(&"the URL has no host"))?;
    let port = authority.port_u16().unwrap_or(80);
    let host = authority.host().trim_matches(['[', ']']);
    let connection = TcpStream::connect((host, port)).await.map_err(|error| unreachable(&error))?;
    connection.set_nodelay(true).map_err(|error| unreachable(&error))?;

    let (mut sender, connection) =
        http1::handshake(TokioIo::new(connection)).await.map_err(|error| unreachable(&error))?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "connection to the runtime's streaming server failed");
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
        let body = Limited::new(response.into_body(), ERROR_BODY_BYTES_MAX).collect().await;
        let text = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned());
        return Err(error_response(status, text.unwrap_or_else(|error| error.to_string())));
    }

    let upgraded = hyper::upgrade::on(&mut response).await.map_err(|error| unreachable(&error))?;
    Ok((response.headers().clone(), TokioIo::new(upgraded)))
}

/// Returns the first offered WebSocket subprotocol that is in `supported`. Offering none counts as offering `""`.
pub fn websocket_protocol<'k>(headers: &HeaderMap, supported: &[&'k str]) -> Option<&'k str> {
    let offered = header_values(headers, &SEC_WEBSOCKET_PROTOCOL);
    let offered = if offered.is_empty() { vec![""] } else { offered };
    offered.into_iter().find_map(|offer| supported.iter().find(|supported| **supported == offer).copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offered_protocols_may_span_header_lines() {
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
        assert_eq!(upgrade_headers(&headers).len(), 3, "Host is not an upgrade header");
    }

    #[tokio::test]
    async fn unreachable_url_returns_bad_gateway_with_cause() {
        for (url, cause) in [("https://127.0.0.1/x", "http"), ("/exec/x", "http"), ("http://127.0.0.1:1/x", "refused")]
        {
            let response = request_upgrade(url, Method::GET, HeaderMap::new()).await.expect_err("unreachable URL");
            assert!(response.status() == 502 && response.body().contains(cause), "{}", response.body());
        }
    }
}
