//! Failures of requests to a registry, and their messages.

use std::{error::Error, fmt, time::Duration};

use component_base::errors::{causes, error_chain};
use http::{HeaderMap, StatusCode};
use net_utils::retry_after;
use serde_json::Value;

/// Maximum length of a registry's message in an error, in characters.
const MESSAGE_CHARS_MAX: usize = 500;
/// The message of the HTTP client's timeout, whose type is private.
const TIMED_OUT: &str = "operation timed out";

pub type BoxError = Box<dyn Error + Send + Sync>;

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The server responded with an error status.
    #[error("{0}")]
    Status(ErrorResponse),
    /// The connection failed, was interrupted or timed out.
    #[error("{}", describe_transport(&**.0))]
    Transport(BoxError),
    /// The response is unusable, or the cluster registry rejected the request.
    #[error("{0}")]
    Other(String),
    /// The request for a bearer token failed, so the registry itself has not responded.
    #[error("failed to get a token from {url}: {cause}")]
    TokenService { url: String, cause: Box<RequestError> },
}

/// The relevant parts of an error response.
#[derive(Debug)]
pub struct ErrorResponse {
    pub status: StatusCode,
    pub retry_after: Option<Duration>,
    message: String,
}

impl RequestError {
    pub fn transport(error: impl Into<BoxError>) -> Self {
        Self::Transport(error.into())
    }

    /// Returns the error for a server that sent nothing in time.
    pub fn timeout() -> Self {
        Self::transport(TIMED_OUT)
    }

    /// Returns the response of the registry or its token service, if a retry may get another one.
    pub fn transient_response(&self) -> Option<&ErrorResponse> {
        match self {
            Self::Status(response) if matches!(response.status.as_u16(), 408 | 429 | 500 | 502..=504) => Some(response),
            Self::TokenService { cause, .. } => cause.transient_response(),
            _ => None,
        }
    }

    /// Returns whether a later pull may succeed without any change.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) => true,
            Self::TokenService { cause, .. } => cause.is_transient(),
            other => other.transient_response().is_some(),
        }
    }
}

impl From<reqwest::Error> for RequestError {
    fn from(mut error: reqwest::Error) -> Self {
        // The query of a redirect's target is often a signature.
        if let Some(url) = error.url_mut() {
            url.set_query(None);
        }
        Self::transport(error)
    }
}

impl ErrorResponse {
    pub fn new(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        Self { status, retry_after: retry_after::delay(headers), message: message(body) }
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.status)?;
        if !self.message.is_empty() {
            write!(formatter, ": {}", self.message)?;
        }
        self.retry_after.iter().try_for_each(|delay| write!(formatter, " (retry after {} s)", delay.as_secs()))
    }
}

/// Extracts the message from an error body of the distribution API, of a token service, or in plain text.
fn message(body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let join = |object: &Value, keys: &[&str]| {
        let parts: Vec<&str> = keys.iter().filter_map(|key| object[*key].as_str()).collect();
        parts.join(": ")
    };

    let message = match &json["errors"] {
        Value::Array(errors) => {
            errors.iter().map(|error| join(error, &["code", "message"])).collect::<Vec<_>>().join("; ")
        }
        _ if json.is_object() => join(&json, &["error", "error_description", "details", "message"]),
        // The error page of a proxy adds nothing to its status.
        _ if body.trim_ascii_start().starts_with(b"<") => String::new(),
        _ => String::from_utf8_lossy(body).into_owned(),
    };
    message.trim().chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
}

/// Returns whether the server sent nothing within the idle timeout.
pub fn is_timeout(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|cause| cause.to_string() == TIMED_OUT)
}

/// Returns whether a connection failed in a way that a server without TLS explains.
pub fn may_lack_tls(error: &reqwest::Error) -> bool {
    error.is_connect() && matches!(tls_error(error), None | Some(rustls::Error::InvalidMessage(_)))
}

fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// Formats an error with its causes, since the HTTP client's outer errors carry no detail.
fn describe_transport(error: &(dyn Error + 'static)) -> String {
    let text = error_chain(error);
    match tls_error(error) {
        Some(rustls::Error::InvalidMessage(_)) => {
            text + "; if the registry serves plain HTTP, allow that with --insecure-registry"
        }
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            text + "; trust the registry's CA with --registry-ca"
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn message_is_extracted_from_known_bodies() {
        for (body, expected) in [
            (r#"{"errors":[{"code":"DENIED","message":"no"},{"code":"OTHER"}]}"#, "DENIED: no; OTHER"),
            (r#"{"details":"incorrect username or password"}"#, "incorrect username or password"),
            (r#"{"error":"invalid_grant","error_description":"expired"}"#, "invalid_grant: expired"),
            ("\n<html>Bad Gateway</html>", ""),
            ("two\nlines\n", "two lines"),
        ] {
            assert_eq!(message(body.as_bytes()), expected);
        }
    }

    #[test]
    fn tls_failures_name_the_option_that_fixes_them() {
        let plain = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
        let untrusted = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        for (error, option) in [(plain, "--insecure-registry"), (untrusted, "--registry-ca")] {
            let message = RequestError::transport(io::Error::other(io::Error::other(error))).to_string();
            assert!(message.ends_with(option), "{message}");
        }
    }
}
