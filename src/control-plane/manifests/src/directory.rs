//! Reads and watches the manifests directory.

use std::{
    fs::File,
    io::{self, Read},
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    path::{Path, PathBuf},
};

use fs_utils::watch::{FsWatch, Watch};
use nix::libc;
use sha2::{Digest, Sha256};

use manifest_file::{Manifest, ParseError};

use crate::inventory::ObjectId;

const FILE_BYTES_MAX: u64 = 32 << 20;
/// Linux's `fcntl` command that selects the signal of a lease. `libc` does not define it.
const F_SETSIG: libc::c_int = 10;

/// The reason that a file or directory is unusable.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("failed to watch it: {0}")]
    Watch(#[source] io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Parse(#[from] ParseError),
}

/// The content of the directory.
#[derive(Default)]
pub struct Scan {
    /// The objects of all valid files, in the order of their paths.
    pub manifests: Vec<Manifest>,
    /// The files and directories that could not be read, with the reasons.
    pub errors: Vec<(PathBuf, ReadError)>,
    /// The files that a `.skip` file disables.
    pub skipped: Vec<PathBuf>,
    /// The files that have only whitespace, as after a failed write.
    pub empty: Vec<PathBuf>,
    /// Whether a file was skipped because it is being written.
    pub is_incomplete: bool,
    /// Changes whenever one of the fields above does.
    pub digest: [u8; 32],
    /// Fire on any change since the scan began.
    pub watches: Vec<Watch>,
    /// The objects that must not be pruned yet. Only a bundle has any.
    pub in_use: Vec<ObjectId>,
}

/// Reads all manifests under `dir`. Hidden files and directories are ignored.
pub fn scan(dir: &Path, files: &FsWatch) -> Scan {
    let mut scan = Scan::default();

    // The directory may be created later, or be a symlink that is replaced. Its own watch reports a failure.
    let ancestor = dir.ancestors().skip(1).find(|ancestor| ancestor.is_dir());
    scan.watches.extend(ancestor.and_then(|ancestor| files.watch_entries(ancestor).ok()));
    let listing = manifest_file::directory::list(dir, |dir| match files.watch_entries(dir) {
        Ok(watch) => scan.watches.push(watch),
        Err(error) => scan.errors.push((dir.to_owned(), ReadError::Watch(error))),
    });
    scan.skipped = listing.skipped;
    scan.errors.extend(listing.errors.into_iter().map(|(path, error)| (path, error.into())));

    let mut hasher = Sha256::new();
    for path in listing.files {
        match scan.add_file(&path, &mut hasher) {
            Ok(()) => {}
            // The file is being written, or has just been removed.
            Err(ReadError::Io(error))
                if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotFound) =>
            {
                scan.is_incomplete = true;
            }
            Err(error) => scan.errors.push((path, error)),
        }
    }

    hasher.update(format!("{:?}{:?}{}", scan.errors, scan.skipped, scan.is_incomplete));
    Scan { digest: hasher.finalize().into(), ..scan }
}

impl Scan {
    fn add_file(&mut self, path: &Path, hasher: &mut Sha256) -> Result<(), ReadError> {
        let text = read(path)?;
        // The `.skip` file may have appeared since the listing, and the text may be an edit that it is meant to hold back.
        if manifest_file::directory::is_skipped(path) {
            self.skipped.push(path.to_owned());
            return Ok(());
        }

        hasher.update(format!("{path:?}{}:", text.len()));
        hasher.update(&text);

        if text.trim().is_empty() {
            self.empty.push(path.to_owned());
        }
        self.manifests.extend(manifest_file::parse(path, &text)?);
        Ok(())
    }
}

/// Reads a text file. Fails with [`io::ErrorKind::WouldBlock`] if it is open for writing.
fn read(path: &Path) -> io::Result<String> {
    // Without the flag, opening a FIFO would block.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    exclude_writers(&file)?;

    let mut bytes = Vec::new();
    if file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    fs_utils::text::decode(&bytes)
}

/// Takes a read lease until `file` is closed. The kernel grants it only if no process has the file open for writing,
/// which is the only way to recognize a half-written file that is valid YAML.
///
/// Leases need the file's owner or `CAP_LEASE`, and a local file system. Otherwise this does nothing.
fn exclude_writers(file: &File) -> io::Result<()> {
    let fd = file.as_raw_fd();
    // A writer's `open` signals the lease holder. The default, SIGIO, would terminate it, while SIGURG is ignored.
    // SAFETY: `fd` is open, and both commands take an integer.
    let is_leased = unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0 && libc::fcntl(fd, libc::F_SETLEASE, libc::F_RDLCK) == 0
    };

    let error = io::Error::last_os_error();
    if !is_leased && error.kind() == io::ErrorKind::WouldBlock && !is_on_network(file) { Err(error) } else { Ok(()) }
}

/// Whether the file is on NFS or SMB, which also deny a lease if their server has not delegated the file.
fn is_on_network(file: &File) -> bool {
    const MAGIC_NUMBERS: [u32; 3] = [0x6969, 0xfe53_4d42, 0xff53_4d42];
    rustix::fs::fstatfs(file).is_ok_and(|disk| MAGIC_NUMBERS.contains(&(disk.f_type as u32)))
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write, os::unix::fs::symlink};

    use super::*;

    fn config_map(name: &str) -> String {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
    }

    fn names(scan: &Scan) -> Vec<&str> {
        scan.manifests.iter().map(|manifest| manifest.name.as_str()).collect()
    }

    /// Rescans while a child that another test has forked still shares a descriptor.
    fn complete_scan(dir: &Path, files: &FsWatch) -> Scan {
        std::iter::repeat_with(|| scan(dir, files)).take(100_000).find(|scan| !scan.is_incomplete).unwrap()
    }

    #[tokio::test]
    async fn subdirectories_are_read_and_unusable_entries_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let files = FsWatch::new().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["a", ".git"] {
            fs::create_dir(path(name)).unwrap();
        }
        for (file, name) in [("b.yaml", "b"), ("a/z.yml", "a"), (".git/c.yaml", "hidden"), ("b.yaml.orig", "other")] {
            fs::write(path(file), format!("\u{feff}{}", config_map(name).replace('\n', "\r\n"))).unwrap();
        }
        for (file, text) in [("empty.yaml", ""), ("off.yaml", "{invalid"), ("off.yaml.skip", ""), ("a/b.yaml.skip", "")]
        {
            fs::write(path(file), text).unwrap();
        }
        symlink("unmounted", path("linked")).unwrap();
        symlink("lock of an editor", path(".#b.yaml")).unwrap();
        symlink("..", path("a/loop")).unwrap();
        nix::unistd::mkfifo(&path("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU).unwrap();

        let scan = complete_scan(dir.path(), &files);
        assert_eq!(names(&scan), ["a", "b"]);
        assert_eq!((scan.empty, scan.skipped), (vec![path("empty.yaml")], vec![path("off.yaml")]));
        let failed: Vec<_> = scan.errors.into_iter().map(|(path, _)| path).collect();
        assert_eq!(failed, ["a/loop", "linked", "pipe.yaml"].map(path));
        for root in ["missing", "b.yaml"] {
            assert_eq!(complete_scan(&path(root), &files).errors.len(), 1, "{root}");
        }
    }

    #[test]
    fn file_that_is_disabled_after_the_listing_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.yaml");
        fs::write(&file, config_map("a")).unwrap();
        fs::write(dir.path().join("a.yaml.skip"), "").unwrap();

        let mut scan = Scan::default();
        scan.add_file(&file, &mut Sha256::new()).unwrap();
        assert!(scan.manifests.is_empty());
        assert_eq!(scan.skipped, [file]);
    }

    #[tokio::test]
    async fn file_that_is_open_for_writing_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let files = FsWatch::new().unwrap();
        let mut file = File::create(dir.path().join("a.yaml")).unwrap();
        file.write_all(config_map("a").as_bytes()).unwrap();
        let open = scan(dir.path(), &files);
        assert!(open.is_incomplete && open.manifests.is_empty());

        drop(file);
        let closed = complete_scan(dir.path(), &files);
        assert_eq!(names(&closed), ["a"]);
        assert_ne!(open.digest, closed.digest);
    }
}
