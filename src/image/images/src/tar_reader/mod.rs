//! Reads untrusted tar archives: layers and image archives.

pub mod entries;
pub mod path;
mod pax;
mod sparse;

use std::io;

/// Builds the error for a malformed archive.
pub fn malformed(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}
