//! The host's side of an attachment.

use std::{fs, io, os::fd::OwnedFd, path::Path};

use fs_utils::confined_dir::proc_fd_path;
use mount_utils::subpath::{is_subpath, open_subpath};
use rustix::{
    fs::{FileType, Mode, OFlags, Stat, StatVfsMountFlags, fstat, fstatvfs},
    io::Errno,
};

use super::Access;
use crate::bind::Restrictions;

/// An open host path.
pub struct Source {
    pub file: OwnedFd,
    stat: Stat,
    flags: StatVfsMountFlags,
    has_devices: bool,
}

impl Source {
    pub fn open(host: &Path) -> io::Result<Self> {
        let file = open_subpath(host).unwrap_or_else(|| open_trusted(host))?;
        let stat = fstat(&file)?;
        let flags = fstatvfs(&file)?.f_flag;

        // A Linux container can create a node for any device in a volume, and a worker has no device cgroup.
        let is_device = FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && !is_subpath(host);
        let resolved = fs::read_link(proc_fd_path(&file))?;
        let has_devices = is_device || resolved.starts_with("/dev") || resolved == Path::new("/");
        Ok(Self { file, stat, flags, has_devices })
    }

    /// Returns the restrictions of a mount with `access`, including those that the host's mount has.
    pub fn restrictions(&self, access: Access) -> Restrictions {
        Restrictions { read_only: access == Access::ReadOnly, no_devices: !self.has_devices }.with(self.flags)
    }

    /// Returns the flags of the mount of `other`, if that is the same file.
    pub fn flags_if_same(&self, other: &OwnedFd) -> Option<StatVfsMountFlags> {
        // devpts reuses the inode number of a deleted terminal that is still mounted.
        let identity = |stat: &Stat| (stat.st_dev, stat.st_ino, stat.st_nlink == 0);
        if identity(&fstat(other).ok()?) != identity(&self.stat) {
            return None;
        }
        Some(fstatvfs(other).ok()?.f_flag)
    }
}

fn open_trusted(path: &Path) -> io::Result<OwnedFd> {
    let open = |flags: OFlags| rustix::fs::open(path, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty());

    // `O_PATH` triggers an automount only with `O_DIRECTORY`.
    match open(OFlags::DIRECTORY) {
        Err(Errno::NOTDIR) => Ok(open(OFlags::empty())?),
        result => Ok(result?),
    }
}
