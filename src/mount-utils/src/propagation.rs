//! Changes the propagation of single mounts, also across mount namespaces. See `mount_namespaces(7)`.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{AtFlags, Mode, OFlags, StatxFlags, openat, statx},
    io::Errno,
    mount::{MountPropagationFlags, MoveMountFlags, move_mount},
};

use crate::{
    detached_mount::{MountAttr, set_attr},
    mounts::MountInfo,
};

/// The root of an attached mount.
#[derive(Debug)]
pub struct Mount(OwnedFd);

impl Mount {
    /// Opens an entry of the mount table of a process whose root directory is `root`. Returns `None` if the mount is covered by
    /// another, was unmounted, or is inaccessible.
    pub fn open(root: impl AsFd, info: &MountInfo) -> Option<Self> {
        let path = Path::new(".").join(info.mount_point.strip_prefix("/").ok()?);
        let fd = openat(root, path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()?;

        // Cached attributes suffice, so an unresponsive network filesystem does not block this.
        let stat = statx(&fd, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).ok()?;
        (stat.stx_mnt_id == info.id).then_some(Self(fd))
    }

    /// Makes this mount private, but not its submounts. It must be in the caller's mount namespace.
    ///
    /// # Errors
    /// Fails if `mount_setattr` fails.
    pub fn make_private(&self) -> io::Result<()> {
        set_attr(self.0.as_fd(), &MountAttr::propagation(MountPropagationFlags::PRIVATE), 0)
    }

    /// Makes this mount a peer of the shared mount `peer`, which may be in another namespace. Existing submounts of either do not
    /// propagate. Both must be mounts of one filesystem, and `peer` must contain this mount's root.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::InvalidInput`] if those conditions do not hold, or before Linux 5.15.
    pub fn join_peer_group(&self, peer: &Self) -> io::Result<()> {
        // Only a private mount can join a group.
        self.make_private()?;

        let flags = MoveMountFlags::MOVE_MOUNT_SET_GROUP
            | MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH
            | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        move_mount(&peer.0, "", &self.0, "", flags).map_err(|errno| match errno {
            Errno::INVAL => {
                let message = "the kernel rejected MOVE_MOUNT_SET_GROUP, which requires Linux 5.15";
                io::Error::new(io::ErrorKind::InvalidInput, message)
            }
            other => other.into(),
        })
    }
}
