//! Files of a folder that others write to, and never a file outside of it.
//!
//! An image, a guest or a volume can have a link or a `..` wherever a path is expected, and can change it between a look
//! and a use. So the kernel itself finds the file and keeps to the folder (`openat2`), and what it found is used by its
//! descriptor from then on, or by that descriptor's [name](name_of).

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

/// The kernel does not know whether a `..` leads out while somebody moves folders. Whoever does that all the time has the
/// file refused, and nobody waits for it.
const ATTEMPTS_MAX: usize = 128;

/// Where links on the way lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// Where a process would find them that has the folder as its `/`.
    Inside,
    /// Where the node finds them; one that leads out of the folder is an error ([`Errno::XDEV`]).
    Beneath,
    /// Nowhere: they are errors ([`Errno::LOOP`]), and so are mounts.
    Nowhere,
}

/// A folder that others write to.
#[derive(Debug)]
pub struct Folder {
    root: OwnedFd,
    links: Links,
}

impl Folder {
    /// The folder at `path`, which is found as any other.
    ///
    /// # Errors
    /// When there is none.
    pub fn open(path: &Path, links: Links) -> io::Result<Self> {
        let root = rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { root, links })
    }

    /// Opens what is at `path` in it.
    ///
    /// # Errors
    /// When it is not there, or not in the folder.
    pub fn find(&self, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let resolve = match self.links {
            Links::Inside => ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
            Links::Beneath => ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS,
            Links::Nowhere => ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV,
        };
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let open = || rustix::fs::openat2(&self.root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
        let mut attempts = (0..ATTEMPTS_MAX).map(|_| open());
        attempts.find(|opened| !matches!(opened, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
    }

    /// Opens the folder at `path` in it. It is made where it is not there, with those above it, all of that mode.
    ///
    /// # Errors
    /// When there is something else, or the system refuses.
    pub fn make_folder(&self, path: &Path, mode: u32) -> io::Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY;
        let mut way = PathBuf::new();
        let mut folder = self.find(&way, flags)?;
        for part in path.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir)) {
            way.push(part);
            folder = match self.find(&way, flags) {
                Err(Errno::NOENT) => match rustix::fs::mkdirat(&folder, part.as_os_str(), Mode::from_raw_mode(mode)) {
                    Ok(()) => {
                        let made = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                        let made = rustix::fs::openat(&folder, part.as_os_str(), made, Mode::empty())?;
                        // This process may keep some rights from whatever it makes.
                        rustix::fs::chmod(name_of(&made), Mode::from_raw_mode(mode))?;
                        made
                    }
                    // Somebody else made it at the same time, or a link leads to nothing.
                    Err(Errno::EXIST) => self.find(&way, flags)?,
                    Err(errno) => return Err(errno.into()),
                },
                found => found?,
            };
        }
        Ok(folder)
    }

    /// Makes an empty file at `path` in it, if nothing is there, so that something can be mounted on it. A link there that
    /// leads to nothing, as images of whole systems have it, gives way.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn make_file(&self, path: &Path) -> io::Result<()> {
        if self.find(path, OFlags::PATH).is_ok() {
            return Ok(());
        }
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidFilename.into());
        };
        let above = self.make_folder(above, 0o755)?;
        match rustix::fs::unlinkat(&above, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&above, name, flags, Mode::from_raw_mode(0o644)).map(|_| ())?)
    }
}

/// Reads at most so many bytes of the file at `path`, which somebody else may have put there: one that has no end, or that
/// makes whoever reads it wait, is none.
///
/// # Errors
/// When there is no file.
pub fn read(path: &Path, most: u64) -> io::Result<Vec<u8>> {
    let file = File::from(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is no file"));
    }
    let mut bytes = Vec::new();
    file.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A name that leads to what is open, and nowhere else, as long as it is open.
pub fn name_of(opened: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{PermissionsExt, symlink},
        sync::atomic::{AtomicBool, Ordering},
    };

    use super::*;

    /// A folder in another, with links that lead everywhere.
    fn folder(links: Links) -> (tempfile::TempDir, PathBuf, Folder) {
        let outer = tempfile::tempdir().expect("a temporary folder");
        let root = outer.path().canonicalize().expect("its name").join("root");
        fs::create_dir_all(root.join("srv")).expect("a folder");
        for (target, link) in [("/srv", "data"), ("../../..", "up"), ("srv", "near"), ("/proc/self/root", "magic")] {
            symlink(target, root.join(link)).expect("a link");
        }
        let folder = Folder::open(&root, links).expect("a folder");
        (outer, root, folder)
    }

    fn place(opened: &OwnedFd) -> PathBuf {
        fs::read_link(name_of(opened)).expect("its name")
    }

    #[test]
    fn folders_and_files_are_made_inside_however_the_links_point() {
        let (outer, root, folder) = folder(Links::Inside);
        for (path, at) in [("/data/a/b", "srv/a/b"), ("up/c", "c"), ("/", ""), ("../../x", "x"), ("near/../y", "y")] {
            assert_eq!(place(&folder.make_folder(Path::new(path), 0o755).expect(path)), root.join(at), "{path}");
        }
        fs::write(root.join("file"), "").expect("a file");
        assert!(folder.make_folder(Path::new("/file"), 0o755).is_err());
        symlink("/run/none/resolv.conf", root.join("srv/resolv.conf")).expect("a link");
        folder.make_file(Path::new("/data/resolv.conf")).expect("made");
        assert!(fs::symlink_metadata(root.join("srv/resolv.conf")).expect("it is there").is_file());
        folder.make_file(Path::new("/file")).expect("it is there");
        assert_eq!(fs::read_dir(outer.path()).expect("a folder").count(), 1, "nothing is outside");
    }

    #[test]
    fn links_lead_as_far_as_is_said() {
        let (_outer, root, folder) = folder(Links::Beneath);
        let find = |folder: &Folder, path: &str| folder.find(Path::new(path), OFlags::PATH).map(|found| place(&found));
        assert_eq!(find(&folder, "near"), Ok(root.join("srv")));
        for path in ["data", "up", "..", "near/../..", "/srv"] {
            assert_eq!(find(&folder, path), Err(Errno::XDEV), "{path}");
        }
        assert!(find(&folder, "magic").is_err());
        let strict = Folder::open(&root, Links::Nowhere).expect("a folder");
        assert_eq!(find(&strict, "near"), Err(Errno::LOOP));
        assert_eq!(find(&strict, "srv"), Ok(root.join("srv")));
    }

    #[test]
    fn what_is_made_has_the_mode_that_is_asked_for() {
        let (_outer, root, folder) = folder(Links::Beneath);
        folder.make_folder(Path::new("open/to/all"), 0o777).expect("made");
        let mode = |path: &str| fs::metadata(root.join(path)).expect("it is there").permissions().mode() & 0o777;
        assert_eq!(["open", "open/to", "open/to/all"].map(mode), [0o777; 3]);
    }

    #[test]
    fn what_has_no_end_is_not_read() {
        let (_outer, root, _) = folder(Links::Inside);
        let [file, pipe] = ["file", "pipe"].map(|name| root.join(name));
        fs::write(&file, "hello").expect("a file");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, Mode::from_raw_mode(0o600)).expect("a pipe");
        assert_eq!(read(&file, 4).expect("read"), b"hell");
        for none in [pipe.as_path(), Path::new("/dev/zero"), &root] {
            assert!(read(none, 4).is_err(), "{}", none.display());
        }
    }

    /// The attack on paths that are checked and then used by name (CVE-2021-25741), which succeeds without the kernel's help.
    #[test]
    fn nobody_is_quick_enough_to_put_a_link_there_between_a_look_and_a_use() {
        let (outer, root, folder) = folder(Links::Beneath);
        let secret = outer.path().join("secret");
        fs::create_dir(&secret).expect("a folder");
        fs::write(secret.join("key"), "").expect("a file");
        let (part, aside) = (root.join("part"), root.join("aside"));
        fs::create_dir(&part).expect("a folder");
        symlink(&secret, &aside).expect("a link");
        let over = AtomicBool::new(false);
        std::thread::scope(|threads| {
            threads.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    let swap = rustix::fs::RenameFlags::EXCHANGE;
                    rustix::fs::renameat_with(rustix::fs::CWD, &part, rustix::fs::CWD, &aside, swap).expect("swapped");
                }
            });
            let sees_key = |folder: &Path| folder.join("key").exists();
            // Looked at and then used by name: sooner or later the attacker is in between.
            let by_name = |_| part.canonicalize().is_ok_and(|found| found.starts_with(&root)) && sees_key(&part);
            let opened = |_| folder.find(Path::new("part"), OFlags::PATH).is_ok_and(|found| sees_key(&name_of(&found)));
            let escaped = [(0..10_000_000).any(by_name), (0..20_000).any(opened)];
            over.store(true, Ordering::Relaxed);
            assert_eq!(escaped, [true, false], "the attack works, and not here");
        });
    }
}
