//! Visits a tree that Pods may be changing. Each entry is opened relative to its parent, and no symlink is followed.

use std::{
    ffi::OsString,
    fs::{self, File, Metadata},
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use fs_utils::confined_dir::proc_fd_path;
use rustix::{
    fs::{CWD, Mode, OFlags, openat},
    io::Errno,
    time::{ClockId, clock_gettime},
};

use crate::ROOT;

/// Each level holds a file descriptor.
const DEPTH_MAX: usize = 256;
/// Leaves a part of `PATH_MAX` for the directory into which the archive is unpacked.
const PATH_BYTES_MAX: usize = 3072;

/// A file of any type, opened with `O_PATH`.
pub struct Entry {
    /// The path in the archive.
    pub path: PathBuf,
    pub fd: OwnedFd,
    pub metadata: Metadata,
}

impl Entry {
    fn new(path: PathBuf, fd: OwnedFd) -> io::Result<Self> {
        let file = File::from(fd);
        Ok(Self { path, metadata: file.metadata()?, fd: file.into() })
    }

    /// Returns `None` if this directory has no entry `name`.
    pub fn child(&self, name: OsString) -> io::Result<Option<Self>> {
        match openat(&self.fd, &name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT | Errno::NAMETOOLONG) => Ok(None),
            fd => Self::new(self.path.join(name), fd?).map(Some),
        }
    }

    /// Opens a regular file for reading.
    pub fn open(&self) -> io::Result<File> {
        File::open(proc_fd_path(&self.fd))
    }

    /// Returns the names in a directory, in descending order.
    fn names(&self) -> io::Result<Vec<OsString>> {
        let entries = fs::read_dir(proc_fd_path(&self.fd))?;
        let mut names = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        names.sort_by(|a, b| b.cmp(a));
        Ok(names)
    }
}

/// Waits until a write would change a file's `ctime`, given in seconds and nanoseconds. File times advance in ticks of up to 10 ms.
pub fn wait_for_next_tick(ctime: (i64, i64)) {
    loop {
        let now = clock_gettime(ClockId::RealtimeCoarse);
        if (now.tv_sec, now.tv_nsec) != ctime {
            return;
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// Calls `visit` with each entry and its parent, depth-first and sorted by name.
pub fn walk(root: &Path, mut visit: impl FnMut(&Entry, Option<&Entry>) -> io::Result<()>) -> io::Result<()> {
    let mut next = Some(Entry::new(ROOT.into(), openat(CWD, root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)?);
    let mut stack: Vec<(Vec<OsString>, Entry)> = Vec::new();
    loop {
        if let Some(entry) = next.take() {
            if stack.len() > DEPTH_MAX || entry.path.as_os_str().len() > PATH_BYTES_MAX {
                return Err(io::Error::other(format!("a path exceeds {DEPTH_MAX} levels or {PATH_BYTES_MAX} bytes")));
            }

            let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{:?}: {error}", entry.path));
            visit(&entry, stack.last().map(|(_, parent)| parent)).map_err(with_path)?;
            if entry.metadata.is_dir() {
                stack.push((entry.names().map_err(with_path)?, entry));
            }
        }

        let Some((names, dir)) = stack.last_mut() else { return Ok(()) };
        if let Some(name) = names.pop() {
            next = dir.child(name)?;
        } else {
            stack.pop();
        }
    }
}
