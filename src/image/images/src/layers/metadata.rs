//! Applies ownership, mode, timestamps and extended attributes to unpacked files.

use std::{
    ffi::{OsStr, OsString},
    fs::Metadata,
    io,
    os::{
        fd::AsFd,
        unix::{ffi::OsStrExt, fs::MetadataExt},
    },
    path::Path,
};

use rustix::{
    fs::{Gid, Mode, Timespec, Timestamps, Uid, XattrFlags},
    io::Errno,
};

use crate::tar_reader::{entries::Entry, malformed};

/// Returns the entry's UID and GID. IDs wider than 32 bits are rejected, because they would be truncated to another
/// user's.
pub fn owner(entry: &Entry) -> io::Result<(Uid, Gid)> {
    // `chown` treats `u32::MAX` as "leave unchanged".
    let number = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX);
    match (number(entry.uid), number(entry.gid)) {
        (Some(uid), Some(gid)) => Ok((Uid::from_raw(uid), Gid::from_raw(gid))),
        _out_of_range => Err(malformed(format!("invalid owner {}:{}", entry.uid, entry.gid))),
    }
}

/// Applies an entry's owner, xattrs and mode to an open file or directory. The owner comes first because `chown` clears
/// file capabilities and the setuid and setgid bits.
pub fn apply_metadata(fd: impl AsFd, entry: &Entry) -> io::Result<()> {
    let (uid, gid) = owner(entry)?;
    rustix::fs::fchown(&fd, Some(uid), Some(gid))?;
    for (name, value) in &entry.xattrs {
        set_xattr(&fd, OsStr::from_bytes(name), value)?;
    }
    rustix::fs::fchmod(&fd, Mode::from_raw_mode(entry.mode))?;
    Ok(())
}

/// Copies the owner, xattrs and mode of `other` to an open file or directory.
pub fn copy_metadata(fd: impl AsFd, other: &Path, data: &Metadata) -> io::Result<()> {
    rustix::fs::fchown(&fd, Some(Uid::from_raw(data.uid())), Some(Gid::from_raw(data.gid())))?;
    for name in xattrs(other)? {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = rustix::fs::lgetxattr(other, &name, &mut value)?;
        set_xattr(&fd, &name, &value[..length])?;
    }
    rustix::fs::fchmod(&fd, Mode::from_raw_mode(data.mode()))?;
    Ok(())
}

/// Uses the mtime for both timestamps, since archives have no meaningful atime.
pub fn times(modified: Timespec) -> Timestamps {
    Timestamps { last_access: modified, last_modification: modified }
}

/// The kernel's limit for one xattr value and for a file's list of xattr names.
const XATTR_BYTES_MAX: usize = 64 << 10;

fn xattrs(path: &Path) -> io::Result<Vec<OsString>> {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = match rustix::fs::llistxattr(path, &mut names) {
        Ok(length) => length,
        Err(Errno::NOTSUP) => 0,
        Err(error) => return Err(error.into()),
    };
    let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| OsStr::from_bytes(name).to_owned()).collect())
}

fn set_xattr(fd: impl AsFd, name: &OsStr, value: &[u8]) -> io::Result<()> {
    if !is_allowed_xattr(name.as_bytes()) {
        return Ok(());
    }
    match rustix::fs::fsetxattr(fd, name, value, XattrFlags::empty()) {
        // Like other runtimes, carry on: most images work without xattrs.
        Err(Errno::NOTSUP) => {
            tracing::debug!(name = %name.display(), "file system does not support this extended attribute");
            Ok(())
        }
        set => set.map_err(io::Error::from),
    }
}

/// An image may not set overlayfs attributes, which the store controls, or SELinux labels, which the node controls.
fn is_allowed_xattr(name: &[u8]) -> bool {
    ![&b"trusted.overlay."[..], b"user.overlay.", b"security.selinux"].iter().any(|prefix| name.starts_with(prefix))
}
