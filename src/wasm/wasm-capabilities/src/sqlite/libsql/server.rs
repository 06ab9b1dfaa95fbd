//! The address and token of a libSQL server, and the HTTP requests to it.

use std::{io, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use tokio::time::timeout;
use url::Url;

use super::{Error, Position, hrana};
use crate::{Host, sqlite::truncate};

const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// It has no `Debug`, because it holds the token.
pub(in crate::sqlite) struct Server {
    /// The pipeline endpoint.
    url: Url,
    /// Empty for a server without authentication.
    token: String,
}

/// The messages omit the value, which may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::sqlite) enum InvalidServer {
    #[error("url must start with https://, http:// or libsql://, and have no user or password")]
    Url,
    #[error("token must consist of printable ASCII characters")]
    Token,
}

impl Server {
    pub(in crate::sqlite) fn new(url: &str, token: &str) -> Result<Self, InvalidServer> {
        // A token from a Secret often ends with a newline.
        let token = token.trim();
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidServer::Token);
        }

        let url = match url.trim().strip_prefix("libsql://") {
            Some(address) => pipeline_url(&format!("https://{address}")),
            None => pipeline_url(url),
        };
        Ok(Self { url: url.ok_or(InvalidServer::Url)?, token: token.to_owned() })
    }

    pub(super) fn url(&self) -> &Url {
        &self.url
    }

    /// Returns the endpoint at which the server wants a stream to continue. The token must not lose the protection of TLS.
    pub(super) fn redirect(&self, base_url: &str) -> Result<Url, Error> {
        let url = pipeline_url(base_url).filter(|url| url.scheme() == "https" || self.url.scheme() == "http");
        url.ok_or_else(|| Error::InvalidResponse("base_url is invalid or does not use HTTPS".to_owned()))
    }

    /// Sends a pipeline on the stream at `position`, or on a new one. Returns the body of a successful response.
    pub(super) async fn post(&self, host: &dyn Host, position: Option<&Position>, body: Bytes) -> Result<Bytes, Error> {
        let url = position.map_or(&self.url, |position| &position.url);
        let response = self.fetch(host, url, body).await;
        let response = response.map_err(|source| Error::Fetch { server: url.authority().to_owned(), source })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }

        let failure = hrana::decode_failure(response.body());
        let message = truncate(&self.redact(failure.message));
        Err(match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Error::Unauthorized { status, message },
            // sqld responds with 400 to a baton from before its restart, or of a stream that expired long ago.
            _ if position.is_some() && (failure.is_expired || status == StatusCode::BAD_REQUEST) => Error::StreamClosed,
            _ => Error::Status { status, message },
        })
    }

    async fn fetch(&self, host: &dyn Host, url: &Url, body: Bytes) -> io::Result<Response<Bytes>> {
        let mut request = Request::post(url.as_str()).header(header::CONTENT_TYPE, "application/json");
        if !self.token.is_empty() {
            let mut value = HeaderValue::try_from(format!("Bearer {}", self.token)).map_err(io::Error::other)?;
            value.set_sensitive(true);
            request = request.header(header::AUTHORIZATION, value);
        }

        let request = request.body(body).map_err(io::Error::other)?;
        let response = timeout(TIMEOUT, host.fetch(request, RESPONSE_BYTES_MAX)).await;
        response.map_err(|_| io::Error::other(format!("no response within {} s", TIMEOUT.as_secs())))?
    }

    /// A proxy's error page can quote the request, and the message reaches the guest and the log.
    fn redact(&self, message: String) -> String {
        if self.token.is_empty() { message } else { message.replace(&self.token, "[token]") }
    }
}

fn pipeline_url(base: &str) -> Option<Url> {
    let mut url = Url::parse(base).ok()?;
    if !matches!(url.scheme(), "http" | "https") || !url.username().is_empty() || url.password().is_some() {
        return None;
    }

    url.set_path(&format!("{}/{}", url.path().trim_end_matches('/'), hrana::PIPELINE_PATH));
    Some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_below_the_configured_url() {
        for (url, endpoint) in [
            ("http://db:8080", "http://db:8080/v3/pipeline"),
            ("https://db/tenant/?region=a", "https://db/tenant/v3/pipeline?region=a"),
            ("libsql://db.example", "https://db.example/v3/pipeline"),
        ] {
            assert_eq!(Server::new(url, "token\n").expect(url).url().as_str(), endpoint);
        }
    }

    #[test]
    fn invalid_url_or_token_is_rejected() {
        for url in ["", "db:8080", "ws://db", "file:///db", "https://user:secret@db"] {
            assert_eq!(Server::new(url, "").err(), Some(InvalidServer::Url), "{url}");
        }
        assert_eq!(Server::new("http://db", "a\r\nb").err(), Some(InvalidServer::Token));
    }

    #[test]
    fn stream_cannot_move_from_https_to_http() {
        let server = Server::new("https://db", "token").expect("a server");
        assert_eq!(server.redirect("https://db-2").expect("a URL").as_str(), "https://db-2/v3/pipeline");
        assert!(matches!(server.redirect("http://db-2"), Err(Error::InvalidResponse(_))));
    }
}
