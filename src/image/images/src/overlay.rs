//! Overlayfs mounts.
//!
//! For a Pod with a user namespace, the layers are idmapped before they are stacked. Their ownership on disk does not change.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd, OwnedFd},
    panic::resume_unwind,
    path::Path,
    thread,
};

use mount_utils::detached_mount::DetachedMount;
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags};

/// Whether an upper directory outlives its mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// `fsync` has no effect.
    Volatile,
    /// It survives a power loss, and can be mounted above other layers later.
    Durable,
}

/// Mounts an overlay of `layers` (lowest first) at `target`, with the given upper and work directories.
///
/// Directories are passed as `/proc/self/fd` paths, so long paths do not limit the number of layers and separators in a
/// path need no escaping.
pub fn mount_overlay(
    layers: &[&Path],
    [upper, work]: [&Path; 2],
    durability: Durability,
    target: &Path,
) -> io::Result<()> {
    let lower = open_all(layers)?;
    let upper = open(upper)?;
    let work = open(work)?;
    // `index=off` allows remounting the upper directory while a lazily unmounted overlay is still in use.
    let options = format!("{},index=off,upperdir={},workdir={}", lowerdir(&lower), fd_path(&upper), fd_path(&work));
    if durability == Durability::Durable {
        // These features would make the upper directory refer to the content of the layers.
        let options = format!("{options},metacopy=off,redirect_dir=off");
        return mount_private(target, MsFlags::empty(), &options).map_err(explain_mount_error);
    }

    // `volatile`: a container's files need not survive a reboot, and syncing them would stall other users of the disk.
    match mount_private(target, MsFlags::empty(), &format!("{options},volatile")) {
        // `volatile` requires Linux 5.10.
        Err(Errno::EINVAL) => mount_private(target, MsFlags::empty(), &options).map_err(explain_mount_error),
        mounted => mounted.map_err(explain_mount_error),
    }
}

/// Mounts a read-only overlay of `layers`. Overlayfs requires at least two.
pub fn mount_read_only(layers: &[&Path], target: &Path) -> io::Result<()> {
    let lower = open_all(layers)?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount_private(target, flags, &lowerdir(&lower)).map_err(explain_mount_error)
}

/// Runs `work`, which mounts `layers` at `target`, with the layers ID-mapped into the user namespace `users`.
///
/// Overlayfs takes file ownership from its layers, so the layers are replaced by ID-mapped mounts. Those exist only in
/// the private mount namespace of a temporary thread.
pub fn mount_idmapped(
    layers: &[&Path],
    users: BorrowedFd<'_>,
    target: &Path,
    work: impl FnOnce() -> io::Result<()> + Send,
) -> io::Result<()> {
    let mount_in_new_namespace = || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
        for layer in layers {
            let tree = DetachedMount::open(layer)?;
            tree.set_idmap(users)?;
            tree.attach(layer)?;
        }
        work()?;
        DetachedMount::open(target)
    };
    let tree = thread::scope(|scope| {
        let worker = thread::Builder::new().name("layers".to_owned()).spawn_scoped(scope, mount_in_new_namespace)?;
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })?;
    tree.attach(target)?;
    Ok(mount(None::<&str>, target, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)?)
}

fn mount_private(target: &Path, flags: MsFlags, options: &str) -> nix::Result<()> {
    mount(Some("overlay"), target, Some("overlay"), flags, Some(options))?;
    // Under a shared mount, the overlay and everything a container mounts in it would propagate to the peers.
    mount(None::<&str>, target, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)
}

fn open(path: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

/// Opens the layers topmost first, the order that `lowerdir` expects.
fn open_all(layers: &[&Path]) -> rustix::io::Result<Vec<OwnedFd>> {
    layers.iter().rev().map(|layer| open(layer)).collect()
}

fn lowerdir(layers: &[OwnedFd]) -> String {
    format!("lowerdir={}", layers.iter().map(fd_path).collect::<Vec<_>>().join(":"))
}

fn fd_path(dir: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", dir.as_raw_fd())
}

/// Replaces the bare errnos of an overlay mount with actionable messages.
fn explain_mount_error(error: Errno) -> io::Error {
    match error {
        Errno::EINVAL => io::Error::new(
            io::ErrorKind::InvalidInput,
            "this file system cannot be an overlayfs upper directory (use ext4, btrfs, tmpfs, or xfs with ftype=1)",
        ),
        Errno::ENODEV => io::Error::new(io::ErrorKind::Unsupported, "the kernel does not support overlayfs"),
        other => other.into(),
    }
}

/// Returns whether an overlay is mounted at `path`.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    let stat = match rustix::fs::statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS) {
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(false),
        stat => stat?,
    };
    if !stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return Ok(false);
    }
    // `OVERLAYFS_SUPER_MAGIC` from `linux/magic.h`.
    Ok(rustix::fs::statfs(path)?.f_type == 0x794c_7630)
}
