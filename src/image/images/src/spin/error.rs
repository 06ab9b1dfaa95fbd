//! The errors of Spin applications.

use std::{
    io,
    path::{Path, PathBuf},
};

use spin_app::Component;

use super::{app_dir::DEPTH_MAX, compose::ComposeError, remote::DownloadError};
use crate::files::{FILES_BYTES_MAX, FILES_COUNT_MAX};

/// A problem with a Spin application. The caller adds the name of the image or manifest.
#[derive(Debug, thiserror::Error)]
pub enum SpinError {
    /// The manifest or locked application is invalid.
    #[error(transparent)]
    App(#[from] spin_app::AppError),
    /// A component's source or files are missing or unusable.
    #[error("component {component:?}: {source}")]
    Content {
        /// The component ID.
        component: String,
        /// The file and its fault.
        source: ContentError,
    },
    /// The manifest or a layer cannot be read.
    #[error("failed to read {subject}: {source}")]
    Read {
        /// The file or layer.
        subject: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl SpinError {
    /// Returns a `map_err` closure for problems with the content of `component`.
    pub(crate) fn content(component: &Component) -> impl Fn(ContentError) -> Self + Copy {
        move |source| Self::Content { component: component.id.clone(), source }
    }
}

/// A problem with the source or files of one component.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// A manifest has a source that is valid only in a locked application.
    #[error("the source is not a path")]
    SourceNotAPath,
    /// The source is not a file.
    #[error("source {path:?} does not exist; {hint}")]
    SourceMissing {
        /// The path in the manifest.
        path: String,
        /// The fix, which differs between an image and a developer's directory.
        hint: &'static str,
    },
    /// A URL or package cannot be downloaded.
    #[error("failed to download {location}: {source}")]
    Download {
        /// The URL or package.
        location: String,
        /// The cause.
        source: Box<DownloadError>,
    },
    /// A dependency is unusable.
    #[error("dependency {name:?}: {source}")]
    Dependency {
        /// Its key in `dependencies`.
        name: String,
        /// The cause.
        source: Box<ContentError>,
    },
    /// A dependency does not fit the component.
    #[error(transparent)]
    Compose(#[from] ComposeError),
    /// The source cannot be read.
    #[error("failed to read its source: {0}")]
    SourceUnreadable(#[source] io::Error),
    /// The source has no WebAssembly header.
    #[error("its source is not a WebAssembly binary")]
    SourceNotWasm,
    /// The image lacks the layer with this digest, which is the source.
    #[error("its source needs layer {0}, which the image does not have; push the application again")]
    SourceLayerMissing(String),
    /// The image lacks the content of a file.
    #[error("file {path:?} needs layer {digest}, which the image does not have; push the application again")]
    FileLayerMissing {
        /// The guest path.
        path: String,
        /// The digest of the content.
        digest: String,
    },
    /// A manifest has a file that is valid only in a locked application.
    #[error("{0:?} is not local")]
    NotLocal(String),
    /// A locked application has a file that is valid only in a manifest.
    #[error("file {0:?} has no digest")]
    NoDigest(String),
    /// A pattern of `files` or `exclude_files` does not parse.
    #[error("invalid glob {pattern:?}: {reason}")]
    Glob {
        /// The pattern.
        pattern: String,
        /// The syntax error.
        reason: &'static str,
    },
    /// An entry of `files` does not exist.
    #[error("failed to find {path:?} of `files`: {source}")]
    FileMissing {
        /// The path in the manifest.
        path: String,
        /// The underlying error.
        source: io::Error,
    },
    /// This guest path is the root or escapes it.
    #[error("{0:?} is not a file path below the guest's root")]
    GuestPath(PathBuf),
    /// This directory is nested too deeply.
    #[error("{0:?} has a symlink cycle or more than {DEPTH_MAX} levels")]
    TooDeep(PathBuf),
    /// The application's patterns visit too many directory entries.
    #[error("`files` covers more than {FILES_COUNT_MAX} directory entries")]
    TooManyEntries,
    /// The files of all components exceed the limits of one image.
    #[error("the application has more than {FILES_COUNT_MAX} files or {FILES_BYTES_MAX} bytes")]
    TooLarge,
    /// A file system operation failed.
    #[error("failed to {action} {path:?}: {source}")]
    Io {
        /// The operation, as a verb phrase.
        action: &'static str,
        /// The path in the manifest or the guest.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl ContentError {
    /// Returns a `map_err` closure for problems with the dependency `name`.
    pub(super) fn dependency(name: &str) -> impl Fn(Self) -> Self {
        move |source| Self::Dependency { name: name.to_owned(), source: Box::new(source) }
    }

    /// Returns a `map_err` closure that wraps an I/O error on `path`.
    pub(super) fn io(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}
