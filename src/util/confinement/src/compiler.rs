//! The profile of the compiler's child process.

use crate::Error;

/// Limits the calling process to its open descriptors, memory and threads. It can no longer open any path. This needs no privilege.
///
/// # Errors
/// Fails if the kernel rejects the filter.
pub fn confine_compiler() -> Result<(), Error> {
    Err(Error::Syscall { action: "confine the compiler", source: std::io::ErrorKind::Unsupported.into() })
}
