//! Image archives: OCI layouts and the output of `docker save`. A node imports them, and the CLI extracts them for a push.

mod contents;
mod error;
mod extract;
#[cfg(target_os = "linux")]
mod import;
mod selection;
mod signatures;

pub use self::{error::ArchiveError, extract::ExtractedArchive};
