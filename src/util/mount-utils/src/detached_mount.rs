//! Detached mount trees, built with `open_tree`, `mount_setattr` and `move_mount`.
//!
//! A detached mount is a copy that is not visible in any mount namespace, so it can be fully configured before it is
//! attached. If it is never attached, it is released when its descriptor closes.

use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    path::Path,
};

use nix::libc;
use rustix::{
    fs::{CWD, FileType},
    mount::{MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags},
};

const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;

/// The kernel's `struct mount_attr`.
#[derive(Default)]
#[repr(C)]
pub(crate) struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    userns: u64,
}

impl MountAttr {
    pub(crate) fn propagation(propagation: MountPropagationFlags) -> Self {
        Self { propagation: propagation.bits().into(), ..Self::default() }
    }
}

/// A recursive copy of a mount that is not attached anywhere yet. The copy of a shared mount is its peer, so whatever is mounted on the
/// copy also appears on the original.
#[derive(Debug)]
pub struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Clones the mount tree at `path`, like a recursive bind mount.
    ///
    /// # Errors
    /// Fails if `path` does not exist or the process may not mount.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        Ok(rustix::mount::open_tree(CWD, path, flags).map(Self)?)
    }

    /// Makes the whole tree read-only.
    ///
    /// # Errors
    /// Fails if `mount_setattr` fails.
    pub fn set_read_only(&self) -> io::Result<()> {
        self.add_flags(MountAttrFlags::MOUNT_ATTR_RDONLY)
    }

    /// Sets `flags` on every mount of the tree, and keeps those that it has.
    ///
    /// # Errors
    /// Fails if `mount_setattr` fails.
    pub fn add_flags(&self, flags: MountAttrFlags) -> io::Result<()> {
        set_attr(self.as_fd(), &MountAttr { set: flags.bits().into(), ..MountAttr::default() }, libc::AT_RECURSIVE)
    }

    /// Makes the whole tree a slave: it receives mounts and unmounts from the original, and propagates none back.
    ///
    /// # Errors
    /// Fails if `mount_setattr` fails.
    pub fn make_slave(&self) -> io::Result<()> {
        set_attr(self.as_fd(), &MountAttr::propagation(MountPropagationFlags::DOWNSTREAM), libc::AT_RECURSIVE)
    }

    /// Turns this into an idmapped mount for the user namespace `userns`: UID 0 on disk appears as the namespace's
    /// root, and so on, and new files are mapped back the same way.
    ///
    /// If any submount does not support idmapping, only the top mount is mapped, and files in all submounts appear to
    /// be owned by `nobody`.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::Unsupported`] if the top mount's filesystem does not support idmapped mounts.
    pub fn set_idmap(&self, userns: BorrowedFd<'_>) -> io::Result<()> {
        let userns = u64::try_from(userns.as_raw_fd()).map_err(io::Error::other)?;
        let attributes = MountAttr { set: MOUNT_ATTR_IDMAP, userns, ..MountAttr::default() };
        let result = match set_attr(self.as_fd(), &attributes, libc::AT_RECURSIVE) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => set_attr(self.as_fd(), &attributes, 0),
            result => result,
        };

        result.map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL) => {
                let message = "the filesystem does not support idmapped mounts";
                io::Error::new(io::ErrorKind::Unsupported, message)
            }
            _ => error,
        })
    }

    /// Attaches the tree at `target`, which is created as a file or directory if it is missing.
    ///
    /// # Errors
    /// Fails if the target cannot be created or `move_mount` fails.
    pub fn attach(&self, target: &Path) -> io::Result<()> {
        if !target.exists() {
            let is_dir = rustix::fs::fstat(&self.0).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_dir());
            if is_dir { fs::create_dir_all(target)? } else { File::create(target).map(|_| ())? }
        }
        Ok(rustix::mount::move_mount(&self.0, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    }
}

impl AsFd for DetachedMount {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Calls `mount_setattr`, which changes either every affected mount or none.
pub(crate) fn set_attr(mount: BorrowedFd<'_>, attributes: &MountAttr, recursive_flag: libc::c_int) -> io::Result<()> {
    let flags = libc::AT_EMPTY_PATH | recursive_flag;
    // SAFETY: the path is NUL-terminated, and the kernel reads exactly `size` bytes of the attributes.
    let status = unsafe {
        let size = size_of::<MountAttr>();
        libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), flags, attributes, size)
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
