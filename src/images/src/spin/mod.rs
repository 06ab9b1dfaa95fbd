//! The files of Spin applications: those that a `spin.toml` selects, and those that registry layers carry.

mod app_dir;
mod roots;

use std::path::Path;

use spin_app::Component;

use crate::image_root::read_format;

pub use app_dir::AppDir;
pub use roots::{LayerContent, RootWriter};

/// The manifest's file name.
pub const MANIFEST: &str = "spin.toml";
/// Maximum size of a locked application. It lists every file.
pub const LOCKED_BYTES_MAX: u64 = 32 << 20;

/// A problem with a Spin application. The caller adds the name of the image or manifest.
#[derive(Debug, thiserror::Error)]
pub enum SpinError {
    /// The manifest or locked application is invalid.
    #[error(transparent)]
    App(#[from] spin_app::AppError),
    /// A component's source or files are missing or unusable.
    #[error("component {component:?}: {problem}")]
    Content {
        /// The component ID.
        component: String,
        /// The file and its fault.
        problem: String,
    },
    /// The manifest or a layer cannot be read.
    #[error("failed to read {subject}: {source}")]
    Read {
        /// The file or layer.
        subject: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// Checks that the file `binary` is WebAssembly.
pub fn check_format(component: &Component, binary: &Path) -> Result<(), SpinError> {
    let problem = match read_format(binary) {
        Ok(Some(_)) => return Ok(()),
        Ok(None) => "its source is not a WebAssembly binary".to_owned(),
        Err(error) => format!("failed to read its source: {error}"),
    };
    Err(SpinError::content(component)(problem))
}

impl SpinError {
    /// Returns a `map_err` closure for problems with the content of `component`.
    pub(crate) fn content(component: &Component) -> impl Fn(String) -> Self + Copy {
        move |problem| Self::Content { component: component.id.clone(), problem }
    }
}
