//! Finds the directory for a path that a guest resolves in the wrong one.
//!
//! - A mount is a preopen of its own, so a path from a descriptor of the root would end in the empty mount point. Zig
//!   resolves every path from there, and so does any program that walks a tree with `openat`.
//! - wasi-libc ignores the working directory, and passes `/a` and `a` alike. A module passes both to the preopen of its
//!   working directory, and a component to the root. A name that is missing there is looked up in the other one.
//!
//! A redirect leads only to directories that the guest can open anyway, with the same permissions.

use std::{
    fs::File,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::Path,
};

use fs_utils::confined_dir::Symlinks;
use rustix::{
    fs::{AtFlags, OFlags, statat},
    io::Errno,
};
use wasmtime_wasi::{
    OpenMode,
    filesystem::{Descriptor, Dir},
};

use super::{Filesystem, permissions};

/// The index of the root among the preopens.
pub(super) const ROOT: usize = 0;

/// The effect of a call on the last component of its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Intent {
    Lookup,
    /// Creates, changes or removes the entry, so only its parent is redirected.
    Change,
}

impl Intent {
    pub fn of_open(creates: bool) -> Self {
        if creates { Self::Change } else { Self::Lookup }
    }
}

impl Filesystem {
    /// Returns the index that stands for the working directory, unless that is the root. It follows those of the mounts,
    /// as in a module's preopens.
    pub(super) fn working_dir_index(&self) -> Option<usize> {
        self.working_dir.parent().map(|_| self.preopens.len())
    }

    /// If `path` leads from a directory of the root into a mount, returns the mount's index and the rest of the path.
    /// The rest is a suffix of `path`, and empty for the mount point itself.
    pub(super) fn find_mount<'p>(&self, dir: &File, path: &'p str, intent: Intent) -> Option<(usize, &'p str)> {
        let path = descending(path)?;
        self.preopens.iter().enumerate().skip(1).rev().find_map(|(index, preopen)| {
            let name = preopen.mount.container.as_str();
            name.match_indices('/').find_map(|(slash, _)| {
                let (ancestor, below) = name.split_at(slash + 1);
                let rest = path.strip_prefix(below).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
                let rest = rest.trim_start_matches('/');

                let is_entered = intent == Intent::Lookup || !rest.is_empty();
                (is_entered && self.is_in_root(dir, Path::new(ancestor))).then_some((index, rest))
            })
        })
    }

    /// Returns whether `dir` is the directory at the absolute `path`, outside of any other mount than the root.
    pub(super) fn is_in_root(&self, dir: &File, path: &Path) -> bool {
        let (preopen, relative) = self.preopen_of(path);
        let identity = |file: &File| file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let open = || preopen.open(Symlinks::Beneath).ok()?.open_at(relative, OFlags::PATH).ok().map(File::from);

        preopen.name() == Path::new("/")
            && open().and_then(|expected| identity(&expected)).is_some_and(|expected| identity(dir) == Some(expected))
    }

    /// Opens the mount or the working directory with this index.
    pub(super) fn open_index(&self, index: usize) -> Option<Descriptor> {
        let path = self.preopens.get(index).map_or(self.working_dir.as_path(), |preopen| preopen.name());
        let (preopen, relative) = self.preopen_of(path);
        let dir = preopen.open(Symlinks::InRoot).ok()?.open_at(relative, OFlags::RDONLY | OFlags::DIRECTORY).ok()?;

        let read_only = preopen.mount.read_only;
        let mode = if read_only { OpenMode::READ } else { OpenMode::READ | OpenMode::WRITE };
        Some(Descriptor::Dir(Dir::new(File::from(dir), permissions(read_only), mode, false)))
    }
}

/// Returns the first component of `path` if `dir` lacks it, and the call could find it in another directory.
pub(super) fn missing_name<'p>(dir: &File, path: &'p str, intent: Intent) -> Option<&'p str> {
    let path = descending(path)?.trim_end_matches('/');
    let name = path.split_once('/').map(|(name, _)| name).or((intent == Intent::Lookup).then_some(path))?;
    matches!(statat(dir, name, AtFlags::SYMLINK_NOFOLLOW), Err(Errno::NOENT)).then_some(name)
}

pub(super) fn has_entry(dir: impl AsFd, name: &str) -> bool {
    statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok()
}

/// Strips leading `./`. Returns `None` for a path that is absolute or has `..`.
fn descending(path: &str) -> Option<&str> {
    let path = path.trim_start_matches("./");
    (!path.starts_with('/') && path.split('/').all(|name| name != "..")).then_some(path)
}
