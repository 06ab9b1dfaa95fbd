//! The profile of the compiler's child process.

use rustix::thread::CapabilitySet;

use crate::{Error, capabilities, descriptors, seccomp};

/// Limits the calling process to memory, threads, and reading and writing its open descriptors. It can no longer use any path or create
/// a socket. Inherited descriptors are closed, except for the standard streams. This needs no privilege.
///
/// # Errors
/// Fails if the kernel rejects the filter.
pub fn confine_compiler() -> Result<(), Error> {
    // rustix may read this from `/proc/self/auxv`, once.
    let _ = rustix::param::page_size();

    descriptors::close_inherited().map_err(Error::syscall("close inherited descriptors"))?;
    capabilities::limit_to(CapabilitySet::empty())?;
    seccomp::for_compiler().install()?;
    Ok(())
}
