//! The mount namespace and the root directory of a worker.
//!
//! ```text
//!   /            a tmpfs, which only the parent reaches
//!     skeleton   mount points
//!     view       a read-only bind mount of `skeleton`, and the worker's root
//! ```
//!
//! UID 0 needs no capability to write to most of procfs, and `/proc/self/exe` leads to the host's binary. So the worker has no procfs of
//! its own to mask, but read-only bind mounts of the few entries that it needs.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use mount_utils::mounts::mount_table;
use nix::{
    errno::Errno,
    libc,
    sched::{CloneFlags, unshare},
};
use rustix::{
    fs::{CWD, Mode, OFlags},
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags,
        fsconfig_create, fsmount, fsopen, mount, mount_bind, mount_change, mount_remount, move_mount, unmount,
    },
    process::{chdir, chroot, fchdir, pivot_root},
};

use crate::{
    bind::{Bind, Restrictions},
    spawn::unless_denied,
};

const SKELETON: &str = "/skeleton";
pub const VIEW: &str = "/view";
pub const SHARED_MEMORY: &str = "/dev/shm";
pub const DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];
pub const PROC_FILES: [&str; 10] = [
    "/proc/self/fd",
    "/proc/self/maps",
    "/proc/self/pagemap",
    "/proc/self/stat",
    "/proc/self/statm",
    "/proc/self/status",
    "/proc/cpuinfo",
    "/proc/meminfo",
    "/proc/stat",
    "/proc/sys/vm/max_map_count",
];

/// The detached mounts of a new root.
pub struct Root {
    tmpfs: OwnedFd,
    binds: Vec<(&'static str, Bind)>,
}

impl Root {
    /// Moves the calling thread into new mount, IPC and UTS namespaces. Returns `None` if it may not mount.
    pub fn unshare() -> io::Result<Option<Self>> {
        let Some(root) = unless_denied(Self::prepare())? else { return Ok(None) };

        // Unmounting must not propagate to the host.
        let slave = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        if unless_denied(unshare(CloneFlags::CLONE_NEWNS))?.is_none()
            || unless_denied(mount_change("/", slave))?.is_none()
        {
            return Ok(None);
        }

        // A kernel may be built without either. The seccomp filter denies their syscalls anyway.
        unless_denied(unshare(CloneFlags::CLONE_NEWIPC))?;
        unless_denied(unshare(CloneFlags::CLONE_NEWUTS))?;
        Ok(Some(root))
    }

    fn prepare() -> io::Result<Self> {
        let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let tmpfs = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;

        let mut binds = Vec::new();
        for path in DEVICES.into_iter().chain(PROC_FILES) {
            match rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
                // `pagemap` is optional, and a container may lack a device.
                Err(rustix::io::Errno::NOENT) => {}
                source => binds.push((path, Bind::new(&source?, Restrictions { read_only: true, no_devices: false })?)),
            }
        }
        Ok(Self { tmpfs, binds })
    }

    /// Makes this the root of the calling thread, and releases the host's mounts.
    pub fn enter(self) -> io::Result<()> {
        move_mount(&self.tmpfs, "", CWD, "/", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        fchdir(&self.tmpfs)?;
        release_host_mounts()?;
        chroot(".")?;

        let inert = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        fs::create_dir_all(in_skeleton(SHARED_MEMORY.as_ref()))?;
        fs::create_dir(VIEW)?;
        mount_bind(SKELETON, VIEW)?;
        mount_remount(VIEW, MountFlags::BIND | MountFlags::RDONLY | inert, "")?;
        mount("tmpfs", in_view(SHARED_MEMORY.as_ref()), "tmpfs", inert, c"size=64k,nr_inodes=16k")?;
        for (path, bind) in self.binds {
            bind.create_mount_point(path.as_ref())?;
            bind.mount(path.as_ref())?;
        }

        chroot(VIEW)?;
        Ok(chdir("/")?)
    }
}

/// Returns the path through which the parent changes what the worker sees at `path`, unless a mount covers it.
pub fn in_skeleton(path: &Path) -> PathBuf {
    Path::new(SKELETON).join(path.strip_prefix("/").unwrap_or(path))
}

/// Returns the path at which the parent mounts what the worker sees at `path`.
pub fn in_view(path: &Path) -> PathBuf {
    Path::new(VIEW).join(path.strip_prefix("/").unwrap_or(path))
}

/// Leaves only the mount at the working directory in the namespace.
fn release_host_mounts() -> io::Result<()> {
    match pivot_root(".", ".") {
        Ok(()) => unmount(".", UnmountFlags::DETACH)?,
        // The host runs from its initramfs, which cannot be unmounted. Or the node is in a container: Docker's seccomp profile
        // denies this call even with `CAP_SYS_ADMIN`.
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::PERM | rustix::io::Errno::NOSYS) => {
            for mount in mount_table()?.iter().filter(|mount| mount.mount_point != Path::new("/")) {
                // It may have been unmounted with its parent.
                let _ = unmount(&mount.mount_point, UnmountFlags::DETACH);
            }
        }
        Err(errno) => return Err(errno.into()),
    }
    Ok(())
}

/// Replaces the standard streams that are the host's `/dev/null`, whose mode and owner the worker could change through them.
pub fn reopen_null_streams() -> io::Result<()> {
    for stream in [libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        let is_null = |file: fs::Metadata| file.file_type().is_char_device() && file.rdev() == libc::makedev(1, 3);
        if fs::metadata(format!("/proc/self/fd/{stream}")).is_ok_and(is_null) {
            let null = File::options().read(true).write(true).open("/dev/null")?;
            // SAFETY: the stream stays open, on the same device.
            Errno::result(unsafe { libc::dup2(null.as_raw_fd(), stream) })?;
        }
    }
    Ok(())
}
