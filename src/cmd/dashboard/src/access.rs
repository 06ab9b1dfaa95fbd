//! Keeps other local users and other web origins from using the caller's credentials.
//!
//! The token is never a cookie, because browsers send cookies to every port of a host.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use component_base::Entropy;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use subtle::ConstantTimeEq;

use crate::proxy::failure;

/// A page cannot set headers on a WebSocket, so it offers the token as a subprotocol with this prefix.
const TOKEN_PROTOCOL_PREFIX: &str = "token.";

/// The headers of every response. The page's files replace the Content-Security-Policy.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("cache-control", "no-store"),
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// The secret of one run.
pub struct Token(String);

impl Token {
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut bytes = [0; 16];
        entropy.fill(&mut bytes);
        Self(hex::encode(bytes))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

pub async fn require_token(State(token): State<Arc<Token>>, request: Request, next: Next) -> Response {
    let is_valid = |offered: &str| bool::from(offered.as_bytes().ct_eq(token.as_str().as_bytes()));
    if offered_token(request.headers()).is_some_and(is_valid) {
        return next.run(request).await;
    }
    failure(StatusCode::UNAUTHORIZED, "the dashboard's token is missing or wrong")
}

fn offered_token(headers: &HeaderMap) -> Option<&str> {
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        return authorization.to_str().ok()?.strip_prefix("Bearer ");
    }
    let mut protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split(',');
    protocols.find_map(|protocol| protocol.trim().strip_prefix(TOKEN_PROTOCOL_PREFIX))
}

pub async fn require_same_origin(request: Request, next: Next) -> Response {
    let mut response = match check_origin(&request) {
        Ok(()) => next.run(request).await,
        Err(message) => failure(StatusCode::FORBIDDEN, message),
    };

    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn check_origin(request: &Request) -> Result<(), &'static str> {
    let value = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let host = value("host").filter(|host| is_loopback(host)).ok_or("the Host header must name loopback")?;

    let is_foreign = value("origin").is_some_and(|origin| origin.strip_prefix("http://") != Some(host));
    // A plain GET has no `Origin`. Any site may link to the page itself, which is static.
    let is_link_to_page = request.uri().path() == "/" && value("sec-fetch-dest") == Some("document");
    let is_cross_site = value("sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none"));
    if is_foreign || (is_cross_site && !is_link_to_page) { Err("cross-origin requests are rejected") } else { Ok(()) }
}

/// Accepts only names that DNS rebinding cannot control. The port may be any, since an SSH tunnel can change it.
fn is_loopback(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    matches!(name, "127.0.0.1" | "localhost" | "[::1]")
}
