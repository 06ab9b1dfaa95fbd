//! Path resolution confined to an untrusted directory.
//!
//! An image, a guest or a volume can put a symlink or `..` anywhere in a path, and can swap it between check and use
//! (TOCTOU). So the kernel resolves the path and enforces the confinement (`openat2`). The result is then only used
//! through its file descriptor or [`proc_fd_path`].

use std::{
    fs::File,
    io::{self, Read},
    os::fd::{AsRawFd, OwnedFd},
    path::{Component, Path, PathBuf},
};

use rustix::{
    fs::{AtFlags, Mode, OFlags, ResolveFlags},
    io::Errno,
};

/// `openat2` fails with `EAGAIN` when a concurrent rename keeps it from proving that `..` stays inside. Retries are
/// bounded, so a process that renames continuously causes an error instead of a hang.
const ATTEMPTS_MAX: usize = 128;

/// How symlinks are resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Symlinks {
    /// As if the directory were `/` (`RESOLVE_IN_ROOT`).
    InRoot,
    /// As on the host, but escaping the directory fails with [`Errno::XDEV`] (`RESOLVE_BENEATH`).
    Beneath,
    /// Symlinks fail with [`Errno::LOOP`]. Crossing a mount point also fails.
    Reject,
}

/// An untrusted directory that path resolution cannot escape.
#[derive(Debug)]
pub struct ConfinedDir {
    root: OwnedFd,
    symlinks: Symlinks,
}

impl ConfinedDir {
    /// Opens the directory at `path`. The path itself is trusted and resolved normally.
    ///
    /// # Errors
    /// Fails if `path` is not an accessible directory.
    pub fn open(path: &Path, symlinks: Symlinks) -> io::Result<Self> {
        let root = rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { root, symlinks })
    }

    /// Opens `path` relative to this directory.
    ///
    /// # Errors
    /// Fails if the path does not exist or escapes the directory.
    pub fn open_at(&self, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let resolve = match self.symlinks {
            Symlinks::InRoot => ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
            Symlinks::Beneath => ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS,
            Symlinks::Reject => ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV,
        };
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let open = || rustix::fs::openat2(&self.root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
        let mut attempts = (0..ATTEMPTS_MAX).map(|_| open());
        attempts.find(|result| !matches!(result, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
    }

    /// Opens the subdirectory `path`, creating it and any missing parents with `mode`.
    ///
    /// # Errors
    /// Fails if a component is not a directory or cannot be created.
    pub fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY;
        let mut prefix = PathBuf::new();
        let mut dir = self.open_at(&prefix, flags)?;
        for component in
            path.components().filter(|component| matches!(component, Component::Normal(_) | Component::ParentDir))
        {
            prefix.push(component);
            dir = match self.open_at(&prefix, flags) {
                Err(Errno::NOENT) => {
                    match rustix::fs::mkdirat(&dir, component.as_os_str(), Mode::from_raw_mode(mode)) {
                        Ok(()) => {
                            let created = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                            let created = rustix::fs::openat(&dir, component.as_os_str(), created, Mode::empty())?;
                            // The umask may have cleared some bits.
                            rustix::fs::chmod(proc_fd_path(&created), Mode::from_raw_mode(mode))?;
                            created
                        }
                        // Created concurrently, or a dangling symlink.
                        Err(Errno::EXIST) => self.open_at(&prefix, flags)?,
                        Err(errno) => return Err(errno.into()),
                    }
                }
                found => found?,
            };
        }

        Ok(dir)
    }

    /// Creates an empty file at `path` to serve as a mount point, unless something exists there. A dangling symlink,
    /// which is common in OS images, is replaced.
    ///
    /// # Errors
    /// Fails if the file or its parents cannot be created.
    pub fn ensure_file(&self, path: &Path) -> io::Result<()> {
        if self.open_at(path, OFlags::PATH).is_ok() {
            return Ok(());
        }

        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidFilename.into());
        };
        let parent = self.create_dir_all(parent, 0o755)?;
        match rustix::fs::unlinkat(&parent, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno.into()),
        }

        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&parent, name, flags, Mode::from_raw_mode(0o644)).map(|_| ())?)
    }
}

/// Reads up to `limit` bytes of an untrusted file. FIFOs and devices are rejected, since reading them could block or
/// never end.
///
/// # Errors
/// Fails if `path` is not a readable regular file.
pub fn read_regular_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = File::from(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns `/proc/self/fd/N`, which refers to exactly this file for as long as the descriptor is open.
pub fn proc_fd_path(fd: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", fd.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{PermissionsExt, symlink},
        sync::atomic::{AtomicBool, Ordering},
    };

    use super::*;

    /// A confined directory inside a temporary one, with symlinks that point in and out of it.
    fn fixture(symlinks: Symlinks) -> (tempfile::TempDir, PathBuf, ConfinedDir) {
        let outer = tempfile::tempdir().expect("create temp dir");
        let root = outer.path().canonicalize().expect("canonicalize").join("root");
        fs::create_dir_all(root.join("srv")).expect("create dir");
        for (target, link) in [("/srv", "data"), ("../../..", "up"), ("srv", "near"), ("/proc/self/root", "magic")] {
            symlink(target, root.join(link)).expect("create symlink");
        }
        let dir = ConfinedDir::open(&root, symlinks).expect("open dir");
        (outer, root, dir)
    }

    fn real_path(fd: &OwnedFd) -> PathBuf {
        fs::read_link(proc_fd_path(fd)).expect("read link")
    }

    #[test]
    fn created_paths_stay_inside_root_despite_symlinks() {
        let (outer, root, dir) = fixture(Symlinks::InRoot);
        for (path, at) in [("/data/a/b", "srv/a/b"), ("up/c", "c"), ("/", ""), ("../../x", "x"), ("near/../y", "y")] {
            assert_eq!(real_path(&dir.create_dir_all(Path::new(path), 0o755).expect(path)), root.join(at), "{path}");
        }
        fs::write(root.join("file"), "").expect("write file");
        assert!(dir.create_dir_all(Path::new("/file"), 0o755).is_err());
        symlink("/run/none/resolv.conf", root.join("srv/resolv.conf")).expect("create symlink");
        dir.ensure_file(Path::new("/data/resolv.conf")).expect("create file");
        assert!(fs::symlink_metadata(root.join("srv/resolv.conf")).expect("stat").is_file());
        dir.ensure_file(Path::new("/file")).expect("existing file is accepted");
        assert_eq!(fs::read_dir(outer.path()).expect("read dir").count(), 1, "nothing was created outside the root");
    }

    #[test]
    fn symlink_policy_is_enforced() {
        let (_outer, root, dir) = fixture(Symlinks::Beneath);
        let open_at =
            |dir: &ConfinedDir, path: &str| dir.open_at(Path::new(path), OFlags::PATH).map(|found| real_path(&found));
        assert_eq!(open_at(&dir, "near"), Ok(root.join("srv")));
        for path in ["data", "up", "..", "near/../..", "/srv"] {
            assert_eq!(open_at(&dir, path), Err(Errno::XDEV), "{path}");
        }
        assert!(open_at(&dir, "magic").is_err());
        let strict = ConfinedDir::open(&root, Symlinks::Reject).expect("open dir");
        assert_eq!(open_at(&strict, "near"), Err(Errno::LOOP));
        assert_eq!(open_at(&strict, "srv"), Ok(root.join("srv")));
    }

    #[test]
    fn created_directories_ignore_umask() {
        let (_outer, root, dir) = fixture(Symlinks::Beneath);
        dir.create_dir_all(Path::new("open/to/all"), 0o777).expect("create dirs");
        let mode = |path: &str| fs::metadata(root.join(path)).expect("stat").permissions().mode() & 0o777;
        assert_eq!(["open", "open/to", "open/to/all"].map(mode), [0o777; 3]);
    }

    #[test]
    fn read_is_bounded_and_rejects_special_files() {
        let (_outer, root, _) = fixture(Symlinks::InRoot);
        let [file, pipe] = ["file", "pipe"].map(|name| root.join(name));
        fs::write(&file, "hello").expect("write file");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, Mode::from_raw_mode(0o600)).expect("create FIFO");
        assert_eq!(read_regular_file(&file, 4).expect("read succeeds"), b"hell");
        for special in [pipe.as_path(), Path::new("/dev/zero"), &root] {
            assert!(read_regular_file(special, 4).is_err(), "{}", special.display());
        }
    }

    /// The symlink-swap race of CVE-2021-25741, which succeeds against check-then-use by path.
    #[test]
    fn symlink_swap_race_cannot_escape() {
        let (outer, root, dir) = fixture(Symlinks::Beneath);
        let secret = outer.path().join("secret");
        fs::create_dir(&secret).expect("create dir");
        fs::write(secret.join("key"), "").expect("write file");
        let (part, aside) = (root.join("part"), root.join("aside"));
        fs::create_dir(&part).expect("create dir");
        symlink(&secret, &aside).expect("create symlink");

        let done = AtomicBool::new(false);
        std::thread::scope(|threads| {
            threads.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let swap = rustix::fs::RenameFlags::EXCHANGE;
                    rustix::fs::renameat_with(rustix::fs::CWD, &part, rustix::fs::CWD, &aside, swap).expect("swapped");
                }
            });

            let sees_key = |dir: &Path| dir.join("key").exists();
            // Check, then use by path: sooner or later the swap lands in between.
            let by_name = |_| part.canonicalize().is_ok_and(|found| found.starts_with(&root)) && sees_key(&part);
            let opened =
                |_| dir.open_at(Path::new("part"), OFlags::PATH).is_ok_and(|found| sees_key(&proc_fd_path(&found)));
            let escaped = [(0..10_000_000).any(by_name), (0..20_000).any(opened)];
            done.store(true, Ordering::Relaxed);
            assert_eq!(escaped, [true, false], "the race beats path checks but not openat2");
        });
    }
}
