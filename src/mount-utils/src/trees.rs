//! Trees of mounts: taken where they are, changed, and shown elsewhere.
//!
//! What was taken is a copy that is nowhere yet. Nobody sees it before it is as it is to be, and one that is put nowhere is
//! gone with its descriptor.

use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    path::Path,
};

use nix::libc;
use rustix::{
    fs::{CWD, FileType},
    mount::{MoveMountFlags, OpenTreeFlags},
};

const MOUNT_ATTR_RDONLY: u64 = 1;
const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;

/// `struct mount_attr` of the kernel.
#[repr(C)]
struct Attributes {
    set: u64,
    clear: u64,
    propagation: u64,
    users: u64,
}

/// A mount, with those below it, that is nowhere.
#[derive(Debug)]
pub struct Tree(OwnedFd);

impl Tree {
    /// What is seen at `path`.
    ///
    /// # Errors
    /// When nothing is there, or this user may not mount.
    pub fn at(path: &Path) -> io::Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        Ok(rustix::mount::open_tree(CWD, path, flags).map(Self)?)
    }

    /// Has nobody write to it.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn read_only(&self) -> io::Result<()> {
        self.change(&Attributes { set: MOUNT_ATTR_RDONLY, clear: 0, propagation: 0, users: 0 }, libc::AT_RECURSIVE)
    }

    /// Shows its files to others than the node's users: what belongs to user 0 on the disk belongs to the root of `users`,
    /// a user namespace, and so on; what one of them makes is written down the same way. Where something that is mounted below
    /// cannot do that, all that is mounted below belongs to nobody.
    ///
    /// # Errors
    /// When its own file system cannot do that, which is said as [`io::ErrorKind::Unsupported`].
    pub fn owned_by(&self, users: BorrowedFd<'_>) -> io::Result<()> {
        let users = u64::try_from(users.as_raw_fd()).map_err(io::Error::other)?;
        let attributes = Attributes { set: MOUNT_ATTR_IDMAP, clear: 0, propagation: 0, users };
        let owned = match self.change(&attributes, libc::AT_RECURSIVE) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => self.change(&attributes, 0),
            owned => owned,
        };
        owned.map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL) => {
                let why = "its file system cannot show files with other owners (idmapped mounts)";
                io::Error::new(io::ErrorKind::Unsupported, why)
            }
            _ => error,
        })
    }

    /// All of it or nothing.
    fn change(&self, attributes: &Attributes, how_far: libc::c_int) -> io::Result<()> {
        let flags = libc::AT_EMPTY_PATH | how_far;
        // SAFETY: the path is a string that ends, and the kernel reads as many bytes of the attributes as it is told.
        let done = unsafe {
            let size = size_of::<Attributes>();
            libc::syscall(libc::SYS_mount_setattr, self.0.as_raw_fd(), c"".as_ptr(), flags, attributes, size)
        };
        if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Shows it at `place`, which is made if it is not there.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn put(&self, place: &Path) -> io::Result<()> {
        if !place.exists() {
            let is_folder = rustix::fs::fstat(&self.0).is_ok_and(|data| FileType::from_raw_mode(data.st_mode).is_dir());
            if is_folder { fs::create_dir_all(place)? } else { File::create(place).map(|_| ())? }
        }
        Ok(rustix::mount::move_mount(&self.0, "", CWD, place, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    }
}

impl AsFd for Tree {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
