//! Failed requests.

use std::io;

use bytes::Bytes;
use http::{Response, StatusCode};

use crate::xml::element;

const TEXT_CHARS_MAX: usize = 300;
const ARCHIVED_CODE: &str = "InvalidObjectState";
/// The errors that are retried whatever their status, which can be 400 or even 200.
const TRANSIENT_CODES: &[&str] = &[
    // The link or the server failed.
    "BadDigest",
    "IncompleteBody",
    "InternalError",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServiceUnavailable",
    // Another request interfered.
    "ConditionalRequestConflict",
    "OperationAborted",
    "PriorRequestNotComplete",
    // The request was delayed on its way.
    "RequestExpired",
    "RequestTimeTooSkewed",
    // Throttling.
    "BandwidthLimitExceeded",
    "LimitExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
];
const CREDENTIAL_CODES: &[&str] =
    &["ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch", "TokenRefreshRequired"];

/// A failed operation. No message contains credentials or a signed URL.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The name cannot be part of a key.
    #[error("invalid object name {0:?}: a key has up to 1024 bytes, and no segment that is empty, \".\" or \"..\"")]
    InvalidName(String),
    /// No complete response arrived.
    #[error("failed to reach the S3 server: {0}")]
    Transport(io::Error),
    /// The server returned an error.
    #[error("the S3 server returned {status}{detail}{}", hint(*status, code))]
    Rejected {
        /// The HTTP status.
        status: StatusCode,
        /// S3's error code, or empty.
        code: String,
        /// The error code and message, each after a colon, if the response has them.
        detail: String,
    },
    /// The server does not follow the protocol.
    #[error("the response of the S3 server lacks {0}; check AWS_ENDPOINT_URL")]
    Malformed(&'static str),
    /// The source of an upload is unreadable.
    #[error("failed to read the file to upload: {0}")]
    File(io::Error),
}

impl Error {
    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) => true,
            Self::Rejected { status, code, .. } => {
                status.is_server_error()
                    || matches!(*status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
                    || TRANSIENT_CODES.contains(&code.as_str())
                    // The server sent its status early, and then broke off.
                    || (status.is_success() && code.is_empty())
            }
            _ => false,
        }
    }

    /// Returns whether the bucket, the object or the upload does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: StatusCode::NOT_FOUND, .. })
    }

    /// Returns whether the object is in an archive storage class, from which it must be restored before it can be read.
    pub fn is_archived(&self) -> bool {
        self.code() == Some(ARCHIVED_CODE)
    }

    /// Returns whether the server rejects the credentials themselves, and so every request.
    pub fn is_unauthenticated(&self) -> bool {
        self.code().is_some_and(|code| CREDENTIAL_CODES.contains(&code))
    }

    pub(crate) fn code(&self) -> Option<&str> {
        match self {
            Self::Rejected { code, .. } => Some(code),
            _ => None,
        }
    }

    pub(crate) fn from_response(response: &Response<Bytes>) -> Self {
        let body = String::from_utf8_lossy(response.body());
        let mut detail = String::new();
        for text in ["Code", "Message"].into_iter().filter_map(|name| element(&body, name)) {
            detail.push_str(": ");
            detail.extend(text.trim_end_matches('.').chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX));
        }

        let code = element(&body, "Code").unwrap_or_default().trim().chars().take(TEXT_CHARS_MAX).collect();
        Self::Rejected { status: response.status(), code, detail }
    }
}

fn hint(status: StatusCode, code: &str) -> &'static str {
    match status {
        _ if code == ARCHIVED_CODE => "; the object is archived, so restore it in S3 first",
        StatusCode::FORBIDDEN => "; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, their permissions and the clock",
        StatusCode::MOVED_PERMANENTLY => "; check AWS_REGION",
        StatusCode::PRECONDITION_FAILED => "; the object was replaced while it was read",
        _ => "",
    }
}
