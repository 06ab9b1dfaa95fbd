//! Failures of requests to a registry, and their messages.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    time::Duration,
};

use component_base::errors::error_chain;
use http::{HeaderMap, StatusCode};
use net_utils::retry_after;
use serde_json::Value;
use tower::BoxError;

use crate::Digest;

/// Maximum length of a registry's message in an error, in characters.
const MESSAGE_CHARS_MAX: usize = 500;

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// The server responded with an error status.
    #[error("{0}")]
    Status(ErrorResponse),
    /// The server responded with 404 to the request for a manifest or a blob.
    #[error("the registry has no {name}")]
    NotFound { name: String, response: ErrorResponse },
    /// The connection failed or was interrupted.
    #[error("{}", error_chain(&**.0))]
    Transport(BoxError),
    /// The server sent nothing in time.
    #[error("operation timed out")]
    Timeout,
    /// The request for a bearer token failed, so the registry itself has not responded.
    #[error("failed to get a token from {url}: {cause}")]
    TokenService { url: String, cause: Box<Error> },
    #[error("the response is larger than {limit} bytes")]
    TooLarge { limit: u64 },
    #[error("the content has the digest {actual}, and not {expected}")]
    WrongDigest { expected: Digest, actual: Box<Digest> },
    #[error("invalid manifest: {0}")]
    Manifest(serde_json::Error),
    /// The request cannot be sent, or the response is unusable for another reason.
    #[error("{0}")]
    Other(String),
    /// The local file of a blob cannot be read or written.
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
}

/// The relevant parts of an error response.
#[derive(Debug)]
pub struct ErrorResponse {
    /// The HTTP status.
    pub status: StatusCode,
    /// The first error code of the distribution API, such as `BLOB_UNKNOWN`, or an empty string.
    pub code: String,
    pub(super) retry_after: Option<Duration>,
    message: String,
}

impl Error {
    /// Converts the error of a service or a body, which may already be of this type.
    pub fn transport(error: impl Into<BoxError>) -> Self {
        error.into().downcast().map_or_else(Self::Transport, |error| *error)
    }

    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { path: path.to_owned(), source }
    }

    /// Returns the registry's own error response.
    pub fn response(&self) -> Option<&ErrorResponse> {
        match self {
            Self::Status(response) | Self::NotFound { response, .. } => Some(response),
            _ => None,
        }
    }

    /// Returns the response of the registry or its token service, if a retry may get another one.
    pub(super) fn transient_response(&self) -> Option<&ErrorResponse> {
        match self {
            Self::Status(response) if matches!(response.status.as_u16(), 408 | 429 | 500 | 502..=504) => Some(response),
            Self::TokenService { cause, .. } => cause.transient_response(),
            _ => None,
        }
    }

    /// Returns whether a later request may succeed without any change.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) | Self::Timeout => true,
            Self::TokenService { cause, .. } => cause.is_transient(),
            other => other.transient_response().is_some(),
        }
    }

    /// Fails unless `actual` is `expected`.
    pub fn check_digest(expected: Digest, actual: Digest) -> Result<(), Self> {
        if actual == expected { Ok(()) } else { Err(Self::WrongDigest { expected, actual: actual.into() }) }
    }
}

impl ErrorResponse {
    pub(super) fn new(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        let code = json["errors"][0]["code"].as_str().unwrap_or_default().to_owned();
        Self { status, code, retry_after: retry_after::delay(headers), message: message(body, &json) }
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
fn message(body: &[u8], json: &Value) -> String {
    let join = |object: &Value, keys: &[&str]| {
        let parts: Vec<&str> = keys.iter().filter_map(|key| object[*key].as_str()).collect();
        parts.join(": ")
    };

    let message = match &json["errors"] {
        Value::Array(errors) => {
            errors.iter().map(|error| join(error, &["code", "message"])).collect::<Vec<_>>().join("; ")
        }
        _ if json.is_object() => join(json, &["error", "error_description", "details", "message"]),
        // The error page of a proxy adds nothing to its status.
        _ if body.trim_ascii_start().starts_with(b"<") => String::new(),
        _ => String::from_utf8_lossy(body).into_owned(),
    };
    message.trim().chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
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
            assert_eq!(ErrorResponse::new(StatusCode::FORBIDDEN, &HeaderMap::new(), body.as_bytes()).message, expected);
        }
    }
}
