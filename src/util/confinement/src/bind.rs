//! Recursive bind mounts from the host into a worker's view, which are restricted before the worker can reach them.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::fd::{AsFd, OwnedFd},
    path::Path,
};

use fs_utils::confined_dir::proc_fd_path;
use mount_utils::{detached_mount::DetachedMount, mounts::parse_table, propagation::Mount};
use rustix::{
    fs::{CWD, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, openat, openat2, statvfs},
    io::Errno,
    mount::{
        MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags, mount_change, mount_remount,
        move_mount, unmount,
    },
};

use crate::root::{in_skeleton, in_view};

/// A mount point outside the view.
const STAGING: &str = "/staging";

/// The flags of a mount, besides `nosuid`, which all have.
#[derive(Debug, Clone, Copy)]
pub struct Restrictions {
    pub read_only: bool,
    pub no_devices: bool,
}

impl Restrictions {
    /// Adds the restrictions of an existing mount.
    pub fn with(self, flags: StatVfsMountFlags) -> Self {
        Self {
            read_only: self.read_only || flags.contains(StatVfsMountFlags::RDONLY),
            no_devices: self.no_devices || flags.contains(StatVfsMountFlags::NODEV),
        }
    }

    /// Whether an existing mount has no further restrictions.
    pub fn include(self, flags: StatVfsMountFlags) -> bool {
        (self.read_only || !flags.contains(StatVfsMountFlags::RDONLY))
            && (self.no_devices || !flags.contains(StatVfsMountFlags::NODEV))
    }
}

/// A copy of a host's mount tree. It receives the host's later mounts and unmounts, if those are shared, and propagates none back.
pub struct Bind {
    tree: DetachedMount,
    is_dir: bool,
    restrictions: Restrictions,
    /// The host's `/proc`, if the tree is still unrestricted. `mount_setattr` needs Linux 5.12.
    procfs: Option<File>,
}

impl Bind {
    /// Copies the tree at `source`. The caller is in the host's mount namespace.
    pub fn new(source: &OwnedFd, restrictions: Restrictions) -> io::Result<Self> {
        let tree = DetachedMount::open(&proc_fd_path(source))?;
        let is_dir = FileType::from_raw_mode(fstat(source)?.st_mode).is_dir();

        let mut flags = MountAttrFlags::MOUNT_ATTR_NOSUID;
        flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, restrictions.read_only);
        flags.set(MountAttrFlags::MOUNT_ATTR_NODEV, restrictions.no_devices);
        let procfs = match tree.make_slave().and_then(|()| tree.add_flags(flags)) {
            Ok(()) => None,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOSYS) => Some(File::open("/proc")?),
            Err(error) => return Err(error),
        };
        Ok(Self { tree, is_dir, restrictions, procfs })
    }

    /// Creates `target` in the skeleton. For this and [`Self::mount`], the caller's root is that of the worker's namespace.
    pub fn create_mount_point(&self, target: &Path) -> io::Result<()> {
        self.create(&in_skeleton(target))
    }

    /// Mounts the tree where the worker sees `target`, which must not contain a symlink.
    pub fn mount(&self, target: &Path) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let target = openat2(CWD, in_view(target), flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
        let Some(procfs) = &self.procfs else { return self.move_to(&target) };

        self.create(STAGING.as_ref())?;
        let result = self.restrict_in_staging(procfs).and_then(|()| self.move_to(&target));
        if result.is_err() {
            // The failure may have come before the mount.
            let _ = unmount(STAGING, UnmountFlags::DETACH);
        }
        let removed = if self.is_dir { fs::remove_dir(STAGING) } else { fs::remove_file(STAGING) };
        result.and(removed)
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        if self.is_dir {
            return fs::create_dir_all(path);
        }

        fs::create_dir_all(path.parent().unwrap_or(path))?;
        File::options().create(true).append(true).open(path)?;
        Ok(())
    }

    fn move_to(&self, target: impl AsFd) -> io::Result<()> {
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        Ok(move_mount(&self.tree, "", target, "", flags)?)
    }

    /// Only an attached mount can be remounted, and only one at a time.
    fn restrict_in_staging(&self, procfs: &File) -> io::Result<()> {
        self.move_to(File::open(STAGING)?)?;
        mount_change(STAGING, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;

        let mut table = Vec::new();
        let mountinfo = openat(procfs, "thread-self/mountinfo", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        File::from(mountinfo).read_to_end(&mut table)?;

        let root = File::open("/")?;
        for mount in parse_table(&table) {
            // A covered mount cannot be reached by the worker either.
            if !mount.mount_point.starts_with(STAGING) || Mount::open(&root, &mount).is_none() {
                continue;
            }

            // A remount clears the flags that it does not repeat.
            let current = statvfs(&mount.mount_point)?.f_flag;
            let Restrictions { read_only, no_devices } = self.restrictions.with(current);
            let mut flags = MountFlags::BIND | MountFlags::NOSUID;
            flags.set(MountFlags::RDONLY, read_only);
            flags.set(MountFlags::NODEV, no_devices);
            flags.set(MountFlags::NOEXEC, current.contains(StatVfsMountFlags::NOEXEC));
            mount_remount(&mount.mount_point, flags, "")?;
        }
        Ok(())
    }
}
