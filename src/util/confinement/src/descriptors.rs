//! The open descriptors of the calling process.

use std::{
    fs, io,
    os::fd::{BorrowedFd, RawFd},
    path::Path,
};

use nix::libc::STDERR_FILENO;
use rustix::io::{FdFlags, fcntl_getfd};

const LINKS: &str = "/proc/self/fd";

/// Closes the descriptors that survived exec, except for the standard streams.
///
/// An ancestor can leak one at any time: RocksDB briefly opens its directory without `O_CLOEXEC`, for example.
pub(crate) fn close_inherited() -> io::Result<()> {
    for number in list()?.into_iter().filter(|number| *number > STDERR_FILENO) {
        // SAFETY: the descriptor is open, and the process has no other thread that opens or closes one.
        let flags = fcntl_getfd(unsafe { BorrowedFd::borrow_raw(number) })?;
        if !flags.contains(FdFlags::CLOEXEC) {
            // SAFETY: nothing owns it, because this process sets the flag on all that it opens or receives.
            unsafe { rustix::io::close(number) };
        }
    }
    Ok(())
}

/// Returns a descriptor that is a directory.
pub(crate) fn find_directory() -> io::Result<Option<RawFd>> {
    Ok(list()?.into_iter().find(|number| Path::new(LINKS).join(number.to_string()).is_dir()))
}

fn list() -> io::Result<Vec<RawFd>> {
    let links: Vec<_> = fs::read_dir(LINKS)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;

    // The listing's own descriptor is closed by now.
    let open = links.iter().filter(|link| link.is_symlink());
    Ok(open.filter_map(|link| link.file_name()?.to_str()?.parse().ok()).collect())
}
