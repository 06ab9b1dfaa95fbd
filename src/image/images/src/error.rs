//! The error type of the image store.

use std::{io, path::PathBuf, time::Duration};

use crate::{ArchiveError, SignatureError, SpinError, package::PackageError};

/// A failure to pull, import, store or mount an image. Users see the message in Pod events.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The image reference does not parse.
    #[error(transparent)]
    InvalidReference(#[from] image_reference::InvalidReference),
    /// The image is not in the local store.
    #[error("failed to resolve image {reference:?}: not found")]
    NotFound {
        /// The reference as given.
        reference: String,
    },
    /// The registry does not have the image.
    #[error("failed to pull {image}: not found")]
    Absent {
        /// The image reference.
        image: String,
    },
    /// The registry rejected the request or sent an invalid response.
    #[error("failed to pull {image}: {message}")]
    Registry {
        /// The image reference.
        image: String,
        /// The registry's error message, or a description of the invalid response.
        message: String,
    },
    /// The registry or its token service is unreachable or overloaded, or the connection was interrupted.
    #[error("failed to pull {image}: {message}")]
    Connection {
        /// The image reference.
        image: String,
        /// The transport error with its causes, or the error response.
        message: String,
    },
    /// The registry sent no data within the idle timeout.
    #[error("failed to pull {image}: registry {registry} sent nothing for {} s", waited.as_secs())]
    Stalled {
        /// The image reference.
        image: String,
        /// The registry's host.
        registry: String,
        /// The idle timeout that expired.
        waited: Duration,
    },
    /// Content does not match its digest.
    #[error("{subject}: digest is {actual}, expected {expected}")]
    WrongDigest {
        /// The manifest, layer or file that was verified.
        subject: String,
        /// The expected digest.
        expected: String,
        /// The computed digest.
        actual: String,
    },
    /// The node requires signatures, and the image does not satisfy its keys.
    #[error("image {image} {problem}")]
    Signature {
        /// The image reference.
        image: String,
        /// Why the image is rejected.
        problem: SignatureError,
    },
    /// The stored image does not satisfy the node's keys, and the pull that could have changed that has failed.
    #[error("{stored}; {pull}")]
    StoredSignature {
        /// Why the stored image is rejected.
        stored: Box<ImageError>,
        /// The failure of the pull.
        pull: Box<ImageError>,
    },
    /// Content exceeds a size limit.
    #[error("{subject} is larger than {limit} bytes")]
    TooLarge {
        /// The manifest, layer or file that is too large.
        subject: String,
        /// The limit, in bytes.
        limit: u64,
    },
    /// A digest is malformed.
    #[error(transparent)]
    InvalidDigest(#[from] oci::InvalidDigest),
    /// The store names content by SHA-256, and so cannot hold content that has another digest.
    #[error("{0} is not a sha256 digest; nodes run only images whose digests are all SHA-256")]
    UnsupportedDigest(oci::Digest),
    /// The image has an unknown layout, is for another platform, or is corrupt.
    #[error("image {image}: {problem}")]
    Layout {
        /// The image reference.
        image: String,
        /// Why the image is unusable.
        problem: String,
    },
    /// The image is a Linux image, and this node cannot run Linux containers.
    #[error("image {image} is for {platform}: it needs the Linux container runtime, which this node does not have")]
    NeedsLinux {
        /// The image reference.
        image: String,
        /// The image's platform.
        platform: String,
    },
    /// The image cannot be removed because a container uses it.
    #[error("image {image} is used by container {user}")]
    Used {
        /// The image reference as given.
        image: String,
        /// The container that uses it.
        user: String,
    },
    /// The engine rejected the image's Wasm binary.
    #[error("image {image} is not a valid WebAssembly program: {problem}")]
    InvalidWasm {
        /// The image reference.
        image: String,
        /// The compiler's error message.
        problem: String,
    },
    /// The compiler could not run or did not finish.
    #[error("failed to compile {image}: {problem}")]
    Compile {
        /// The image reference.
        image: String,
        /// The compiler failure.
        problem: String,
    },
    /// The image's Spin application is invalid or incomplete.
    #[error("failed to load the Spin application in image {image}: {source}")]
    Spin {
        /// The image reference.
        image: String,
        /// The fault in the application.
        source: SpinError,
    },
    /// A local binary or Spin application cannot be turned into an artifact.
    #[error("failed to package {file}: {source}")]
    Package {
        /// The path of the binary or manifest.
        file: PathBuf,
        /// The cause.
        source: PackageError,
    },
    /// An image archive is invalid.
    #[error("failed to import {file}: {source}")]
    Archive {
        /// The path of the archive.
        file: PathBuf,
        /// Why the archive is invalid.
        source: ArchiveError,
    },
    /// A file system operation failed.
    #[error("failed to {action} {path}: {source}")]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The path that was operated on.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl ImageError {
    /// Returns a `map_err` closure that wraps an I/O error on `path`.
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Returns a `map_err` closure for a problem with the archive `file`.
    pub(crate) fn archive(file: impl Into<PathBuf>) -> impl FnOnce(ArchiveError) -> Self {
        let file = file.into();
        move |source| Self::Archive { file, source }
    }
}
