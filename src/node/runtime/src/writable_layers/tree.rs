//! Walks, copies and merges directory trees that a container can change meanwhile. No symlink is followed.

use std::{
    fs::{self, File, Metadata, Permissions},
    io,
    os::{
        fd::OwnedFd,
        unix::fs::{MetadataExt, PermissionsExt, fchown, lchown, symlink},
    },
    path::{Path, PathBuf},
};

use fs_utils::{confined_dir::proc_fd_path, ignore_not_found};
use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, Timespec, Timestamps, renameat_with, utimensat},
    io::Errno,
};

/// Each level holds file descriptors and a stack frame.
pub const DEPTH_MAX: usize = 128;
/// The name of a file until its copy is complete.
const PARTIAL_COPY: &str = ".coracle-copy";

/// An open directory.
pub struct Dir(OwnedFd);

/// An entry of a [`Dir`].
pub struct Entry {
    /// Valid while its directory is open. Only the last component can be a symlink.
    pub host: PathBuf,
    /// Relative to the root of the walk.
    pub path: PathBuf,
    /// That of a symlink itself.
    pub metadata: Metadata,
}

/// The purpose of [`Dir::copy_to`].
#[derive(Clone, Copy)]
pub enum Copy {
    /// Each file is synced, and keeps its mtime.
    Data,
    /// Like `Data`, and this group can write to everything, as in a volume with an `fsGroup`.
    SharedWith(u32),
    /// Each file gets this mtime, in Unix seconds.
    Image(i64),
}

impl Dir {
    /// Fails if the last component of `path` is a symlink.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self(rustix::fs::open(path, flags, Mode::empty())?))
    }

    /// Like [`Self::open`], and creates a missing directory.
    pub fn create(path: &Path) -> io::Result<Self> {
        match fs::create_dir(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _exists => Self::open(path),
        }
    }

    /// Returns a path that is valid while the directory is open.
    pub fn path(&self) -> PathBuf {
        proc_fd_path(&self.0)
    }

    /// Syncs the whole file system.
    pub fn sync_filesystem(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.0)?)
    }

    /// Calls `visit` for each entry, and enters the directories for which it returns `true`. Deleted entries are skipped.
    pub fn walk(&self, path: &Path, visit: &mut impl FnMut(&Entry) -> io::Result<bool>) -> io::Result<()> {
        self.for_each(path, |entry| {
            if visit(entry)? && entry.metadata.is_dir() {
                Self::open(&entry.host)?.walk(&entry.path, visit)?;
            }
            Ok(())
        })
    }

    /// Copies the directories, regular files and symlinks that `to` lacks. Each appears only when it is complete.
    pub fn copy_to(&self, to: &Self, path: &Path, copy: Copy) -> io::Result<()> {
        self.for_each(path, |entry| {
            let target = to.path().join(entry.path.file_name().unwrap_or_default());
            let existing = ignore_not_found(fs::symlink_metadata(&target).map(Some))?;
            if entry.metadata.is_dir() && existing.as_ref().is_none_or(Metadata::is_dir) {
                let dir = Self::create(&target)?;
                if existing.is_none() {
                    copy_access(&File::from(dir.0.try_clone()?), &entry.metadata, copy)?;
                }
                Self::open(&entry.host)?.copy_to(&dir, &entry.path, copy)?;
            } else if existing.is_none() && (entry.metadata.is_file() || entry.metadata.is_symlink()) {
                let partial = to.path().join(PARTIAL_COPY);
                copy_file(entry, &partial, copy)?;
                fs::rename(partial, target)?;
            }
            Ok(())
        })
    }

    /// Moves the entries that `to` lacks. They are copied if it is on another file system.
    pub fn move_to(&self, to: &Self, path: &Path) -> io::Result<()> {
        let moved = self.for_each(path, |entry| {
            let target = to.path().join(entry.path.file_name().unwrap_or_default());
            match renameat_with(CWD, &entry.host, CWD, &target, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) if entry.metadata.is_dir() && fs::symlink_metadata(&target)?.is_dir() => {
                    Self::open(&entry.host)?.move_to(&Self::open(&target)?, &entry.path)
                }
                Ok(()) | Err(Errno::EXIST) => Ok(()),
                Err(errno) => Err(errno.into()),
            }
        });
        match moved {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self.copy_to(to, path, Copy::Data),
            moved => moved,
        }
    }

    /// `path` is that of this directory.
    fn for_each(&self, path: &Path, mut handle: impl FnMut(&Entry) -> io::Result<()>) -> io::Result<()> {
        if path.components().count() > DEPTH_MAX {
            return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
        }

        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            if let Some(metadata) = ignore_not_found(entry.metadata().map(Some))? {
                let entry = Entry { host: entry.path(), path: path.join(entry.file_name()), metadata };
                match handle(&entry) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound && entry.host.symlink_metadata().is_err() => {
                    }
                    handled => handled?,
                }
            }
        }
        Ok(())
    }
}

impl From<OwnedFd> for Dir {
    fn from(dir: OwnedFd) -> Self {
        Self(dir)
    }
}

/// Opens a regular file for reading. Its type is checked first, because opening a device can have effects.
pub fn open_file(path: &Path) -> io::Result<File> {
    let handle = rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if !fs::metadata(proc_fd_path(&handle))?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    File::open(proc_fd_path(&handle))
}

fn copy_file(entry: &Entry, target: &Path, copy: Copy) -> io::Result<()> {
    let metadata = &entry.metadata;
    ignore_not_found(fs::remove_file(target))?;
    if metadata.is_symlink() {
        symlink(fs::read_link(&entry.host)?, target)?;
        lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    } else {
        let mut source = open_file(&entry.host)?;
        let mut file = File::create_new(target)?;
        io::copy(&mut source, &mut file)?;
        copy_access(&file, metadata, copy)?;
        if !matches!(copy, Copy::Image(_)) {
            file.sync_all()?;
        }
    }

    let time = match copy {
        Copy::Data | Copy::SharedWith(_) => Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
        Copy::Image(seconds) => Timespec { tv_sec: seconds, tv_nsec: 0 },
    };
    Ok(utimensat(CWD, target, &Timestamps { last_access: time, last_modification: time }, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// The setuid and setgid bits of a file are not copied.
fn copy_access(file: &File, metadata: &Metadata, copy: Copy) -> io::Result<()> {
    let (group, group_mode) = match copy {
        Copy::SharedWith(group) if metadata.is_dir() => (group, 0o2070),
        Copy::SharedWith(group) => (group, 0o060),
        Copy::Data | Copy::Image(_) => (metadata.gid(), 0),
    };
    fchown(file, Some(metadata.uid()), Some(group))?;
    file.set_permissions(Permissions::from_mode((metadata.mode() & 0o1777) | group_mode))
}
