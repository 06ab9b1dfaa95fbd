//! Decides what a guest's `open` reaches, as the device cgroup does for a Linux container.
//!
//! A volume can hold any device node: it may be the host's `/dev`, or a Linux container may have called `mknod` in it. wasmtime would
//! open that with the runtime's privileges, and block a thread on a terminal or a FIFO. So the target is inspected first, through
//! `O_PATH`. It can be replaced before wasmtime opens it, so the opened file is checked again.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::Path,
    sync::Arc,
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags, makedev, openat2, statx},
    io::Errno,
};
use wasmtime_wasi::runtime::spawn_blocking;

use super::{Device, standard};
use crate::{DeviceNode, filesystem::Filesystem};

/// A path that a guest has passed to a WASI function.
pub(crate) struct GuestPath<'a> {
    pub dir: Arc<File>,
    pub path: &'a str,
    pub follows_symlink: bool,
}

impl Filesystem {
    /// Returns the container's device at `path`, or `None` if wasmtime may open the path.
    ///
    /// # Errors
    /// Fails for any other device, and for a FIFO.
    pub(in crate::filesystem) async fn find_device(&self, path: GuestPath<'_>) -> io::Result<Option<Device>> {
        // wasmtime reports why a path does not resolve.
        let Ok(node) = path.inspect().await else { return Ok(None) };
        match self.devices.iter().find(|device| self.is_node_of(device, &node)) {
            Some(device) => Ok(Some(device.clone())),
            None => check_node(&node).map(|()| None),
        }
    }

    /// Returns whether `path` is a standard device or one of the container's.
    pub(in crate::filesystem) async fn is_device(&self, path: GuestPath<'_>) -> bool {
        if self.device_dir(&path.dir, path.path).is_some() {
            return true;
        }
        !self.devices.is_empty() && matches!(self.find_device(path).await, Ok(Some(_)))
    }

    /// Returns whether the volume that covers the path of `device` has a node for it there.
    pub(in crate::filesystem) fn volume_has_node(&self, device: &Device) -> bool {
        let (preopen, relative) = self.preopen_of(Path::new(&device.container));
        let node = preopen.open(Symlinks::Beneath).and_then(|dir| stat(dir.open_at(relative, OFlags::PATH)?));
        node.is_ok_and(|node| self.is_node_of(device, &node))
    }

    fn is_node_of(&self, device: &Device, node: &Statx) -> bool {
        match file_type(node) {
            FileType::Socket => {
                let (preopen, relative) = self.preopen_of(Path::new(&device.container));
                let identity = (makedev(node.stx_dev_major, node.stx_dev_minor), node.stx_ino);
                let is_same = |placeholder: fs::Metadata| (placeholder.dev(), placeholder.ino()) == identity;
                preopen.private && fs::symlink_metadata(preopen.mount.host.join(relative)).is_ok_and(is_same)
            }
            FileType::CharacterDevice => {
                let number = makedev(node.stx_rdev_major, node.stx_rdev_minor);
                self.supervisor.inspect_device(&device.host).is_ok_and(|node| node == DeviceNode::Character(number))
            }
            _ => false,
        }
    }
}

impl GuestPath<'_> {
    /// Resolves the path as wasmtime does. That needs a blocking thread only if the path is not in the kernel's dentry cache.
    async fn inspect(self) -> io::Result<Statx> {
        let Self { dir, path, follows_symlink } = self;
        let flags = if follows_symlink { OFlags::PATH } else { OFlags::PATH | OFlags::NOFOLLOW };
        let cached = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::CACHED;

        match openat2(&dir, path, flags | OFlags::CLOEXEC, Mode::empty(), cached) {
            Ok(node) => stat(node),
            // Linux before 5.12 rejects `RESOLVE_CACHED`.
            Err(Errno::AGAIN | Errno::INVAL) => {
                let path = path.to_owned();
                let open = move || -> io::Result<OwnedFd> {
                    let root = format!("/proc/self/fd/{}", dir.as_raw_fd());
                    Ok(ConfinedDir::open(root.as_ref(), Symlinks::Beneath)?.open_at(path.as_ref(), flags)?)
                };
                spawn_blocking(move || stat(open()?)).await
            }
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Checks a file that wasmtime has opened, before the guest gets it.
pub(crate) fn check_opened(file: &File) -> io::Result<()> {
    check_node(&stat(file)?)
}

fn check_node(node: &Statx) -> io::Result<()> {
    match file_type(node) {
        FileType::CharacterDevice if standard::contains(node.stx_rdev_major, node.stx_rdev_minor) => Ok(()),
        FileType::CharacterDevice | FileType::BlockDevice => Err(Errno::PERM.into()),
        FileType::Fifo => Err(Errno::NOTSUP.into()),
        _ => Ok(()),
    }
}

/// This does not wait for a file server.
fn stat(file: impl AsFd) -> io::Result<Statx> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE | StatxFlags::INO)?)
}

fn file_type(node: &Statx) -> FileType {
    FileType::from_raw_mode(node.stx_mode.into())
}
