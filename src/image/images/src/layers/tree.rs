//! Creates files under a root directory without ever escaping it.
//!
//! A path in an archive may pass through symlinks that the same archive created, and resolving those on the host would
//! escape the root. The kernel therefore opens each directory with symlinks disallowed. If the path contains a symlink,
//! it is resolved in user space with the tree as `/`, as a container would see it, and the result is opened again with
//! symlinks disallowed. No other process writes to the tree.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs, io,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::{Component, Path, PathBuf},
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags},
    io::Errno,
};

use crate::tar_reader::path::check_depth;

/// The kernel's `MAXSYMLINKS`.
const LINKS_MAX: usize = 40;
pub const OPAQUE: &str = "trusted.overlay.opaque";

/// A directory tree under construction.
#[derive(Debug)]
pub struct Tree {
    path: PathBuf,
    root: ConfinedDir,
    /// Directories created implicitly as parents. The archive gives no owner or mode for them.
    pub implied: BTreeSet<PathBuf>,
    /// Opaque directories, which hide the lower layers' contents.
    pub opaque: BTreeSet<PathBuf>,
}

/// An open directory of a tree, with its symlink-free path relative to the root.
#[derive(Debug)]
pub struct OpenDir {
    pub fd: OwnedFd,
    pub at: PathBuf,
}

/// The type of an existing directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeType {
    Directory,
    Link,
    Whiteout,
    Other,
}

impl Tree {
    /// Opens the tree rooted at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let root = ConfinedDir::open(path, Symlinks::Reject)?;
        Ok(Self { path: path.to_owned(), root, implied: BTreeSet::new(), opaque: BTreeSet::new() })
    }

    /// Opens the directory at `path`, creating it and its parents if needed.
    pub fn create_dir_all(&mut self, path: &Path) -> io::Result<OpenDir> {
        let parent_dir = self.resolve(path, true)?;
        parent_dir.ok_or_else(|| io::Error::other("directory is missing after creating it"))
    }

    /// Opens the directory at `path` if it exists.
    pub fn find(&mut self, path: &Path) -> io::Result<Option<OpenDir>> {
        self.resolve(path, false)
    }

    /// Removes the entry `name`, recursively if it is a directory.
    pub fn clear(&self, parent_dir: &OpenDir, name: &OsStr) -> io::Result<()> {
        match rustix::fs::unlinkat(&parent_dir.fd, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(Errno::ISDIR | Errno::PERM) => fs::remove_dir_all(self.path.join(&parent_dir.at).join(name)),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes every entry of a directory.
    pub fn clear_all(&self, parent_dir: &OpenDir) -> io::Result<()> {
        let names = fs::read_dir(self.path.join(&parent_dir.at))?.map(|entry| entry.map(|entry| entry.file_name()));
        names.collect::<io::Result<Vec<_>>>()?.iter().try_for_each(|name| self.clear(parent_dir, name))
    }

    /// Creates the directory `name`. If it replaces a whiteout, it becomes opaque so that the lower layers stay hidden.
    pub fn create_dir(&mut self, parent_dir: &OpenDir, name: &OsStr) -> io::Result<()> {
        let replaces = node_type(&parent_dir.fd, name)? == Some(NodeType::Whiteout);
        if replaces {
            rustix::fs::unlinkat(&parent_dir.fd, name, AtFlags::empty())?;
        }
        rustix::fs::mkdirat(&parent_dir.fd, name, Mode::from_raw_mode(0o755))?;
        if replaces { self.make_opaque(&parent_dir.at.join(name)) } else { Ok(()) }
    }

    /// Marks the directory at the symlink-free path `at` as opaque.
    pub fn make_opaque(&mut self, at: &Path) -> io::Result<()> {
        let dir = self.read(at)?;
        rustix::fs::fsetxattr(dir, OPAQUE, b"y", rustix::fs::XattrFlags::empty())?;
        self.opaque.insert(at.to_owned());
        Ok(())
    }

    /// Opens the directory at the symlink-free path `at` with `O_RDONLY` instead of `O_PATH`.
    pub fn read(&self, at: &Path) -> io::Result<OwnedFd> {
        self.open_with(at, OFlags::RDONLY).map_err(io::Error::from)
    }

    fn open_with(&self, at: &Path, access: OFlags) -> Result<OwnedFd, Errno> {
        self.root.open_at(at, access | OFlags::DIRECTORY)
    }

    fn resolve(&mut self, path: &Path, make: bool) -> io::Result<Option<OpenDir>> {
        // Fast path: almost no path contains a symlink.
        match self.open_with(path, OFlags::PATH) {
            Ok(fd) => return Ok(Some(OpenDir { fd, at: path.to_owned() })),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
            Err(error) => return Err(error.into()),
        }

        let mut at = PathBuf::new();
        let mut remaining = reversed_components(path);
        let mut links = 0;
        while let Some(name) = remaining.pop() {
            if name == ".." {
                // `..` at the root stays at the root.
                at.pop();
                continue;
            }

            let parent_dir = OpenDir { fd: self.open_with(&at, OFlags::PATH)?, at: at.clone() };
            match node_type(&parent_dir.fd, &name)? {
                Some(NodeType::Directory) => at.push(name),
                Some(NodeType::Link) => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::LOOP.into());
                    }
                    let target = rustix::fs::readlinkat(&parent_dir.fd, &name, Vec::new())?;
                    let target = Path::new(OsStr::from_bytes(target.as_bytes()));
                    if target.is_absolute() {
                        at = PathBuf::new();
                    }
                    remaining.extend(reversed_components(target));
                }
                Some(NodeType::Other) => return Err(Errno::NOTDIR.into()),
                None | Some(NodeType::Whiteout) if !make => return Ok(None),
                None | Some(NodeType::Whiteout) => {
                    self.create_dir(&parent_dir, &name)?;
                    at.push(name);
                    self.implied.insert(at.clone());
                }
            }

            check_depth(&at)?;
        }

        Ok(Some(OpenDir { fd: self.open_with(&at, OFlags::PATH)?, at }))
    }
}

/// Returns the type of the entry `name` in `dir`, without following symlinks.
pub fn node_type(dir: &OwnedFd, name: &OsStr) -> io::Result<Option<NodeType>> {
    let stat = match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => stat,
        Err(Errno::NOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    Ok(Some(match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => NodeType::Directory,
        FileType::Symlink => NodeType::Link,
        FileType::CharacterDevice if stat.st_rdev == 0 => NodeType::Whiteout,
        _other => NodeType::Other,
    }))
}

/// Returns the components of `path` in reverse order, for use as a stack.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let names = path.components().filter_map(|component| match component {
        Component::Normal(name) => Some(name.to_owned()),
        Component::ParentDir => Some(OsString::from("..")),
        Component::RootDir | Component::CurDir | Component::Prefix(_) => None,
    });
    let mut names: Vec<OsString> = names.collect();
    names.reverse();
    names
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use proptest::prelude::*;

    use super::*;
    use crate::tar_reader::path::{DEPTH_MAX, sanitize_path};

    fn tree() -> (tempfile::TempDir, Tree) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("root");
        fs::create_dir(&root).expect("a directory");
        let tree = Tree::open(&root).expect("a tree");
        (dir, tree)
    }

    #[test]
    fn symlinks_resolve_within_root() {
        let (dir, mut tree) = tree();
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("usr/lib")).expect("a directory");
        for (target, link) in
            [("usr/lib", "lib"), ("/usr", "u"), ("../../../..", "up"), ("/", "self"), ("not/yet", "new")]
        {
            symlink(target, root.join(link)).expect("a link");
        }

        for (path, at) in [
            ("lib", "usr/lib"),
            ("u/lib", "usr/lib"),
            ("up/usr", "usr"),
            ("self/self/up/lib/x/y", "usr/lib/x/y"),
            ("new", "not/yet"),
            ("", ""),
        ] {
            assert_eq!(tree.create_dir_all(Path::new(path)).expect(path).at, Path::new(at), "{path}");
        }

        let implied: Vec<&Path> = tree.implied.iter().map(PathBuf::as_path).collect();
        assert_eq!(implied, ["not", "not/yet", "usr/lib/x", "usr/lib/x/y"].map(Path::new));
        assert!(tree.find(Path::new("nowhere/x")).expect("looked").is_none());
        assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1);
    }

    #[test]
    fn rejects_symlink_loops_files_and_deep_nesting() {
        let (dir, mut tree) = tree();
        let root = dir.path().join("root");
        symlink("b", root.join("a")).expect("a link");
        symlink("a", root.join("b")).expect("a link");
        fs::write(root.join("file"), "").expect("write succeeds");
        assert_eq!(
            tree.create_dir_all(Path::new("a/x")).expect_err("must be rejected").raw_os_error(),
            Some(Errno::LOOP.raw_os_error())
        );
        assert!(tree.create_dir_all(Path::new("file/x")).is_err());

        // The symlink adds depth although neither path is too deep by itself.
        let deep = "d/".repeat(DEPTH_MAX / 2);
        fs::create_dir_all(root.join(&deep)).expect("a directory");
        symlink(&deep, root.join("jump")).expect("a link");
        assert!(
            tree.create_dir_all(&Path::new("jump").join(&deep).join("e"))
                .expect_err("must be rejected")
                .to_string()
                .contains("deep")
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]
        /// With any set of symlinks, a directory is created where the kernel would resolve it inside the root.
        #[test]
        fn symlinks_never_escape_root(
            links in prop::collection::vec(("[a-d](/[a-d]){0,2}", "/?(\\.\\./){0,4}[a-d](/([a-d]|\\.\\.)){0,3}"), 0..6),
            paths in prop::collection::vec("[a-d](/[a-d]){0,3}", 1..6),
        ) {
            let (dir, mut tree) = tree();
            let root = dir.path().join("root");
            for (link, target) in &links {
                let link = sanitize_path(link.as_bytes()).expect("a path");
                let Ok(parent_dir) = tree.create_dir_all(link.parent().unwrap_or(Path::new(""))) else { continue };
                let _ = rustix::fs::symlinkat(target.as_str(), &parent_dir.fd, link.file_name().expect("a name"));
            }

            let kernel_root = ConfinedDir::open(&root, Symlinks::InRoot).expect("a directory");
            for path in &paths {
                let Ok(parent_dir) = tree.create_dir_all(Path::new(path)) else { continue };
                let kernel = kernel_root.open_at(Path::new(path), OFlags::PATH | OFlags::DIRECTORY);
                let inode = |dir: &OwnedFd| rustix::fs::fstat(dir).expect("a directory").st_ino;
                prop_assert_eq!(inode(&parent_dir.fd), inode(&kernel.expect("the kernel finds it too")));
                let real = root.join(&parent_dir.at).canonicalize().expect("it exists");
                prop_assert_eq!(real, root.canonicalize().expect("it exists").join(&parent_dir.at));
            }
            prop_assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1);
        }
    }
}
