//! Failed requests.

use std::io;

use bytes::Bytes;
use http::{Response, StatusCode};

const TEXT_CHARS_MAX: usize = 300;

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
    #[error("the S3 server returned {status}{detail}{}", hint(*status))]
    Rejected {
        /// The HTTP status.
        status: StatusCode,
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
            Self::Rejected { status, .. } => {
                status.is_server_error()
                    || matches!(*status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
            }
            _ => false,
        }
    }

    /// Returns whether the bucket, the object or the upload does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: StatusCode::NOT_FOUND, .. })
    }

    pub(crate) fn from_response(response: &Response<Bytes>) -> Self {
        let body = String::from_utf8_lossy(response.body());
        let mut detail = String::new();
        for text in ["Code", "Message"].into_iter().filter_map(|name| element(&body, name)) {
            detail.push_str(": ");
            detail.extend(text.trim_end_matches('.').chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX));
        }
        Self::Rejected { status: response.status(), detail }
    }
}

/// Returns the raw text of an XML element. Error responses also come from proxies, so they are not parsed strictly.
pub(crate) fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

fn hint(status: StatusCode) -> &'static str {
    match status {
        StatusCode::FORBIDDEN => "; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, their permissions and the clock",
        StatusCode::MOVED_PERMANENTLY => "; check AWS_REGION",
        StatusCode::PRECONDITION_FAILED => "; the object was replaced while it was read",
        _ => "",
    }
}
