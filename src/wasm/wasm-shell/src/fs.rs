//! File operations with the guest's permissions.
//!
//! The guest can change its files at any time, so the kernel confines every lookup to one mount, and the operation then
//! uses the descriptor. Like a guest, these functions cannot change an existing file's mode or owner.

use std::{
    ffi::OsString,
    fs::{File, Metadata, OpenOptions, ReadDir},
    io::{self, Write},
    os::{fd::OwnedFd, unix::ffi::OsStringExt},
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
};

use disk_quota::{DiskQuota, Position, Purpose, Reservation};
use fs_utils::{confined_dir::proc_fd_path, path::normalize};
use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps},
    io::Errno,
};
use tokio::task::coop::consume_budget;

use crate::{Host, ResolvedPath};

/// Linux's `PATH_MAX`.
pub(crate) const PATH_BYTES_MAX: usize = 4096;
/// Maximum entries of a directory that is sorted in memory.
const SORTED_ENTRIES_MAX: usize = 100_000;
/// Maximum depth of a [`Walk`], which holds one descriptor per level.
const WALK_DEPTH_MAX: usize = 128;
/// Maximum names that are tried for a temporary file.
const TEMPORARY_NAMES_MAX: usize = 1000;

/// The container's file system and a working directory.
#[derive(Clone)]
pub(crate) struct Fs {
    host: Rc<dyn Host>,
    pub working_dir: PathBuf,
}

impl Fs {
    pub fn new(host: Rc<dyn Host>, working_dir: PathBuf) -> Self {
        Self { host, working_dir }
    }

    /// Returns the absolute form of `path`, with `.` and `..` removed lexically.
    pub fn absolute(&self, path: impl AsRef<Path>) -> PathBuf {
        normalize(&self.working_dir, path)
    }

    /// Returns the file system with `path` as its working directory.
    pub fn enter(&self, path: &str) -> io::Result<Self> {
        open_path(&self.resolve(path)?, OFlags::DIRECTORY)?;
        Ok(Self::new(self.host.clone(), self.absolute(path)))
    }

    pub fn metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        File::from(open_path(&self.resolve(path)?, OFlags::empty())?).metadata()
    }

    pub fn symlink_metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        File::from(open_path(&self.resolve(path)?, OFlags::NOFOLLOW)?).metadata()
    }

    pub fn read_link(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        let link = open_path(&self.resolve(path)?, OFlags::NOFOLLOW)?;
        Ok(OsString::from_vec(rustix::fs::readlinkat(link, "", Vec::new())?.into_bytes()).into())
    }

    pub fn is_writable(&self, path: &str) -> bool {
        self.resolve_writable(path).and_then(|path| open_path(&path, OFlags::empty())).is_ok()
    }

    /// Returns the names in a directory in byte order.
    pub fn list(&self, path: impl AsRef<Path>) -> io::Result<Vec<OsString>> {
        let entries = self.read_dir(path)?.take(SORTED_ENTRIES_MAX + 1);
        let mut names = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        if names.len() > SORTED_ENTRIES_MAX {
            return Err(io::Error::other(format!("directory has more than {SORTED_ENTRIES_MAX} entries")));
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Opens a regular file for reading.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        reopen(&open_path(&self.resolve(path)?, OFlags::empty())?, OpenOptions::new().read(true))
    }

    /// Opens a regular file for writing, and creates it if necessary. It is truncated unless `append` is set.
    pub fn create(&self, path: impl AsRef<Path>, append: bool) -> io::Result<FileWriter> {
        let resolved = self.resolve_writable(path)?;
        let mut options = OpenOptions::new();
        options.write(true).append(append).truncate(!append);

        let file = match open_path(&resolved, OFlags::empty()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let entry = Entry::new(&resolved)?;
                let _reservation = self.reserve(&entry)?;
                match create_new(&entry.dir, &entry.name, 0o666) {
                    // Created concurrently, or a dangling symlink.
                    Err(Errno::EXIST) => open_path(&resolved, OFlags::empty())?,
                    result => result?,
                }
            }
            result => result?,
        };
        Ok(self.writer(reopen(&file, &options)?))
    }

    /// Creates a file that replaces `path` atomically once it is committed.
    pub fn stage(&self, path: &Path, mode: u32) -> io::Result<StagedFile> {
        let target = Entry::new(&self.resolve_writable(path)?)?;
        let _reservation = self.reserve(&target)?;
        for number in 0..TEMPORARY_NAMES_MAX {
            let name = OsString::from(format!(".partial-{number}"));
            match create_new(&target.dir, &name, mode) {
                Err(Errno::EXIST) => {}
                result => return Ok(StagedFile { file: self.writer(result?.into()), name: Some(name), target }),
            }
        }
        Err(Errno::EXIST.into())
    }

    pub fn create_dir(&self, path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
        if self.symlink_metadata(&path).is_ok() {
            return Err(Errno::EXIST.into());
        }
        let entry = Entry::new(&self.resolve_writable(path)?)?;
        let _reservation = self.reserve(&entry)?;
        Ok(rustix::fs::mkdirat(entry.dir, entry.name, permission_bits(mode))?)
    }

    /// Fails for an absolute target, as it does in WASI.
    pub fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        if target.is_absolute() {
            return Err(Errno::PERM.into());
        }
        let entry = Entry::new(&self.resolve_writable(path)?)?;
        let _reservation = self.reserve(&entry)?;
        replace(&entry, || rustix::fs::symlinkat(target, &entry.dir, &entry.name))
    }

    /// The target must be writable too, or the new name would give write access to it.
    pub fn hard_link(&self, target: &Path, path: &Path) -> io::Result<()> {
        let old = Entry::new(&self.resolve_writable(target)?)?;
        let new = Entry::new(&self.resolve_writable(path)?)?;
        if self.absolute(target) == self.absolute(path) {
            return Ok(());
        }
        let _reservation = self.reserve(&new)?;
        replace(&new, || rustix::fs::linkat(&old.dir, &old.name, &new.dir, &new.name, AtFlags::empty()))
    }

    /// Removes an empty directory, or a file of any other type.
    pub fn remove(&self, path: impl AsRef<Path>, is_dir: bool) -> io::Result<()> {
        let entry = Entry::new(&self.resolve_writable(path)?)?;
        Ok(rustix::fs::unlinkat(entry.dir, entry.name, if is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() })?)
    }

    /// Sets the access and modification times to Unix `seconds`, or to the current time.
    pub fn set_times(&self, path: impl AsRef<Path>, seconds: Option<i64>) -> io::Result<()> {
        let file = open_path(&self.resolve_writable(path)?, OFlags::empty())?;
        let time = match seconds {
            Some(tv_sec) => Timespec { tv_sec, tv_nsec: 0 },
            None => Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW },
        };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(rustix::fs::utimensat(CWD, proc_fd_path(&file), &times, AtFlags::empty())?)
    }

    pub fn walk(&self, root: impl Into<PathBuf>) -> Walk<'_> {
        Walk { fs: self, root: Some(root.into()), open_dirs: Vec::new() }
    }

    fn reserve(&self, entry: &Entry) -> io::Result<Reservation> {
        self.host.disk_quota().reserve_entry(&entry.dir, Purpose::Data)
    }

    fn writer(&self, file: File) -> FileWriter {
        FileWriter { file, quota: self.host.disk_quota().clone() }
    }

    fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir> {
        let dir = open_path(&self.resolve(path)?, OFlags::DIRECTORY)?;
        std::fs::read_dir(proc_fd_path(&dir))
    }

    fn resolve(&self, path: impl AsRef<Path>) -> io::Result<ResolvedPath> {
        match path.as_ref().as_os_str().len() {
            0 => Err(Errno::NOENT.into()),
            PATH_BYTES_MAX.. => Err(Errno::NAMETOOLONG.into()),
            _ => self.host.resolve(&self.absolute(path)),
        }
    }

    fn resolve_writable(&self, path: impl AsRef<Path>) -> io::Result<ResolvedPath> {
        Some(self.resolve(path)?).filter(|resolved| !resolved.read_only).ok_or_else(|| Errno::ROFS.into())
    }
}

/// A name in an open directory.
struct Entry {
    dir: OwnedFd,
    name: OsString,
}

impl Entry {
    fn new(path: &ResolvedPath) -> io::Result<Self> {
        let parts = path.relative.parent().zip(path.relative.file_name());
        let (parent, name) = parts.filter(|_| !path.is_mount_point).ok_or(Errno::BUSY)?;
        let dir = path.root.open_at(parent, OFlags::PATH | OFlags::DIRECTORY).map_err(escape_to_eperm)?;
        Ok(Self { dir, name: name.to_owned() })
    }
}

/// Writes to the end of a file, within the container's disk quota.
pub(crate) struct FileWriter {
    file: File,
    quota: Arc<DiskQuota>,
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _reservation = self.quota.reserve_write(&self.file, Position::End, bytes.len(), Purpose::Data)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A temporary file, which is removed unless it is committed.
pub(crate) struct StagedFile {
    pub file: FileWriter,
    name: Option<OsString>,
    target: Entry,
}

impl StagedFile {
    pub fn commit(mut self) -> io::Result<()> {
        if let Some(name) = &self.name {
            rustix::fs::renameat(&self.target.dir, name, &self.target.dir, &self.target.name)?;
        }
        self.name = None;
        Ok(())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            // The guest may have removed it.
            let _ = rustix::fs::unlinkat(&self.target.dir, name, AtFlags::empty());
        }
    }
}

/// A depth-first traversal that does not follow symlinks.
pub(crate) struct Walk<'fs> {
    fs: &'fs Fs,
    root: Option<PathBuf>,
    open_dirs: Vec<(PathBuf, ReadDir)>,
}

pub(crate) enum Visit {
    /// A file of any type. A directory's entries follow.
    Enter(Metadata),
    /// The end of a directory's entries.
    Leave,
}

impl Walk<'_> {
    pub async fn next(&mut self) -> Option<(PathBuf, io::Result<Visit>)> {
        consume_budget().await;
        let path = match self.root.take() {
            Some(root) => root,
            None => {
                let (dir, entries) = self.open_dirs.last_mut()?;
                match entries.next() {
                    Some(Ok(entry)) => dir.join(entry.file_name()),
                    Some(Err(error)) => return Some((self.open_dirs.pop()?.0, Err(error))),
                    None => return Some((self.open_dirs.pop()?.0, Ok(Visit::Leave))),
                }
            }
        };
        let visit = self.enter(&path);
        Some((path, visit))
    }

    fn enter(&mut self, path: &Path) -> io::Result<Visit> {
        let metadata = self.fs.symlink_metadata(path)?;
        if metadata.is_dir() {
            if self.open_dirs.len() >= WALK_DEPTH_MAX {
                return Err(io::Error::other(format!("more than {WALK_DEPTH_MAX} nested directories")));
            }
            self.open_dirs.push((path.to_owned(), self.fs.read_dir(path)?));
        }
        Ok(Visit::Enter(metadata))
    }
}

/// Formats an error like `strerror`.
pub(crate) fn describe(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error ").next().unwrap_or_default().to_owned()
}

fn open_path(path: &ResolvedPath, flags: OFlags) -> io::Result<OwnedFd> {
    Ok(path.root.open_at(&path.relative, flags | OFlags::PATH).map_err(escape_to_eperm)?)
}

/// A guest gets `EPERM` for a symlink that leaves its preopen.
fn escape_to_eperm(errno: Errno) -> Errno {
    if errno == Errno::XDEV { Errno::PERM } else { errno }
}

/// Opens the file behind a descriptor again. FIFOs and devices are rejected, since they could block indefinitely.
fn reopen(file: &OwnedFd, options: &OpenOptions) -> io::Result<File> {
    let path = proc_fd_path(file);
    match std::fs::metadata(&path)? {
        metadata if metadata.is_file() => options.open(path),
        metadata if metadata.is_dir() => Err(Errno::ISDIR.into()),
        _ => Err(io::Error::other("Not a regular file")),
    }
}

fn create_new(dir: &OwnedFd, name: &OsString, mode: u32) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    rustix::fs::openat(dir, name, flags, permission_bits(mode))
}

/// Calls `create`, and again after removing a file that is in its way.
fn replace(entry: &Entry, create: impl Fn() -> rustix::io::Result<()>) -> io::Result<()> {
    match create() {
        Err(Errno::EXIST) => rustix::fs::unlinkat(&entry.dir, &entry.name, AtFlags::empty()).and_then(|()| create()),
        result => result,
    }
    .map_err(Into::into)
}

/// Drops the setuid, setgid and sticky bits, since the runtime may be root.
fn permission_bits(mode: u32) -> Mode {
    Mode::from_raw_mode(mode & 0o777)
}
