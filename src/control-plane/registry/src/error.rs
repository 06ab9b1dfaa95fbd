//! Errors, and their form in the distribution API.

use std::{io, path::Path};

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use http::{HeaderValue, StatusCode, header};
use oci::Digest;
use serde_json::json;
use storage::StoreError;

use crate::AccessError;

/// The reason a request failed. Clients show the message to their users.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Error {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error("no such endpoint")]
    NoEndpoint,
    #[error("{0}")]
    NotAllowed(&'static str),
    #[error("invalid query parameter {0}")]
    InvalidParameter(&'static str),
    #[error(
        "invalid repository name: expected at most 255 lowercase letters, digits and separators, as in team/my-app"
    )]
    InvalidName,
    #[error("invalid tag: expected at most 128 letters, digits, '_', '.' and '-', not starting with '.' or '-'")]
    InvalidTag,
    #[error(transparent)]
    InvalidDigest(#[from] oci::InvalidDigest),
    #[error("invalid manifest: {0}")]
    InvalidManifest(String),
    #[error("the content has digest {actual}, expected {expected}")]
    WrongDigest { expected: Digest, actual: Box<Digest> },
    #[error("the manifest gives {digest} a size of {stated} bytes, but it has {actual}")]
    WrongSize { digest: Digest, stated: u64, actual: u64 },
    #[error("repository not found")]
    UnknownRepository,
    #[error("manifest not found")]
    UnknownManifest,
    #[error("blob {0} not found")]
    UnknownBlob(Digest),
    #[error("the manifest refers to {0}, which is not in the repository")]
    UnknownReference(Digest),
    #[error("upload not found: it has expired, is in use, or was started on another server")]
    UnknownUpload,
    #[error("the chunk must start at offset {0} and have the length that Content-Range states")]
    InvalidChunk(u64),
    #[error("failed to read the request body: {0}")]
    Body(String),
    #[error("the {subject} is larger than {limit} bytes")]
    TooLarge { subject: &'static str, limit: u64 },
    #[error("too many uploads are in progress")]
    TooManyUploads,
    #[error("{digest} is used by manifest {manifest}; delete that first")]
    InUse { digest: Digest, manifest: Box<Digest> },
    #[error("the registry is full: {0}")]
    Full(String),
    #[error("no server has {0}; push the image again")]
    Lost(Digest),
    #[error("failed to {action}: {reasons}")]
    Peers { action: String, reasons: String },
    #[error("failed to access the registry's metadata: {0}")]
    Store(#[from] StoreError),
    #[error("failed to decode the registry's record {key:?}: {problem}")]
    CorruptRecord { key: String, problem: String },
    #[error("failed to {action} {path}: {source}")]
    Io { action: &'static str, path: String, source: io::Error },
}

impl Error {
    /// Returns a `map_err` closure that wraps an I/O error on `path`.
    pub fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.display().to_string(), source }
    }

    /// The HTTP status and the error code. The specification has no code for server errors, so those use `UNSUPPORTED`,
    /// which clients with a closed set of codes can decode.
    fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Access(AccessError::Unauthenticated) => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Self::Access(AccessError::Forbidden(_)) => (StatusCode::FORBIDDEN, "DENIED"),
            Self::NoEndpoint => (StatusCode::NOT_FOUND, "UNSUPPORTED"),
            Self::NotAllowed(_) => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
            Self::InvalidParameter(_) => (StatusCode::BAD_REQUEST, "UNSUPPORTED"),
            Self::InvalidName => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
            Self::InvalidTag | Self::InvalidManifest(_) => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            Self::InvalidDigest(_) | Self::WrongDigest { .. } => (StatusCode::BAD_REQUEST, "DIGEST_INVALID"),
            Self::WrongSize { .. } => (StatusCode::BAD_REQUEST, "SIZE_INVALID"),
            Self::UnknownRepository => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Self::UnknownManifest => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            Self::UnknownBlob(_) | Self::Lost(_) => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            Self::UnknownReference(_) => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            Self::UnknownUpload => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
            Self::InvalidChunk(_) => (StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID"),
            Self::Body(_) => (StatusCode::BAD_REQUEST, "BLOB_UPLOAD_INVALID"),
            Self::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID"),
            Self::TooManyUploads => (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS"),
            // The only status that the specification has for a deletion that is not allowed.
            Self::InUse { .. } => (StatusCode::METHOD_NOT_ALLOWED, "DENIED"),
            // Not 507, which clients would retry.
            Self::Full(_) | Self::Store(StoreError::NoSpace) => (StatusCode::PAYLOAD_TOO_LARGE, "DENIED"),
            Self::Access(AccessError::Unavailable(_)) | Self::Peers { .. } | Self::Store(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, "UNSUPPORTED")
            }
            Self::CorruptRecord { .. } | Self::Io { .. } => (StatusCode::INTERNAL_SERVER_ERROR, "UNSUPPORTED"),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let (status, code) = self.status_and_code();
        if status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::error!(error = %self, "registry request failed");
        }

        let body = json!({"errors": [{"code": code, "message": self.to_string(), "detail": null}]});
        let mut response = (status, Json(body)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"coracle\""));
        }
        response
    }
}
