//! Access to files that a container, or a compromised worker of the runtime, can replace at any time.
//!
//! Such a process can plant symlinks, FIFOs and trees of any depth. A hard link gains it nothing, because the kernel does not link
//! across mounts.

use std::{
    ffi::CStr,
    fs::{self, File},
    io,
    os::fd::{AsFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{AtFlags, CWD, Dir, Mode, OFlags, openat, renameat, unlinkat},
    io::Errno,
    path::Arg,
};

use crate::ignore_not_found;

/// The levels that a removal descends at a time. Each holds two file descriptors and a stack frame.
const REMOVAL_DEPTH_MAX: usize = 32;

/// Opens `path` without blocking. `mode` applies to a file that `flags` create.
///
/// # Errors
/// Also fails if the file or its directory is a symlink. The rest of the path is trusted.
pub fn open(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let always = OFlags::NOFOLLOW | OFlags::CLOEXEC;

    let dir = openat(CWD, parent, always | OFlags::PATH | OFlags::DIRECTORY, Mode::empty())?;
    Ok(openat(dir, name, always | flags | OFlags::NONBLOCK | OFlags::NOCTTY, Mode::from_raw_mode(mode))?.into())
}

/// Opens a regular file for reading. The caller must limit how much it reads.
///
/// # Errors
/// Fails as [`open`] does, and for any other type of file.
pub fn open_regular_file(path: &Path) -> io::Result<File> {
    let file = open(path, OFlags::RDONLY, 0)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    Ok(file)
}

/// Removes a file or a tree, and follows no symlink. [`fs::remove_dir_all`] recurses once per level, so a deep tree overflows its stack
/// or exhausts the file descriptors. This blocks.
///
/// # Errors
/// Fails if `path` does not exist, or an entry cannot be removed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    if !path.symlink_metadata()?.is_dir() {
        return fs::remove_file(path);
    }

    let root = open_dir(CWD, path)?;
    let mut moved = 0;
    loop {
        let moved_before = moved;
        clear(&root, &root, 0, &mut moved)?;
        if moved == moved_before {
            return fs::remove_dir(path);
        }
    }
}

/// Opens a directory for listing, unless it is a symlink.
pub(crate) fn open_dir(parent: impl AsFd, name: impl Arg) -> rustix::io::Result<OwnedFd> {
    openat(parent, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

/// Returns whether a directory entry is neither `.` nor `..`.
pub(crate) fn is_child(name: &CStr) -> bool {
    name != c"." && name != c".."
}

/// Empties `dir`. Directories that are too deep move to `root` for the next pass, and `moved` numbers them.
fn clear(dir: &OwnedFd, root: &OwnedFd, depth: usize, moved: &mut u64) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        if is_child(entry.file_name()) {
            ignore_not_found(remove_entry(dir, entry.file_name(), root, depth, moved))?;
        }
    }
    Ok(())
}

fn remove_entry(dir: &OwnedFd, name: &CStr, root: &OwnedFd, depth: usize, moved: &mut u64) -> io::Result<()> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        unlinked => return Ok(unlinked?),
    }

    if depth < REMOVAL_DEPTH_MAX {
        clear(&open_dir(dir, name)?, root, depth + 1, moved)?;
        return Ok(unlinkat(dir, name, AtFlags::REMOVEDIR)?);
    }

    loop {
        *moved += 1;
        match renameat(dir, name, root, format!(".removing-{moved}")) {
            // The name is taken.
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            renamed => return Ok(renamed?),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::{mkdirat, mkfifoat};

    use super::*;

    #[test]
    fn only_a_regular_file_is_opened() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("file"), "content").unwrap();
        symlink(path("file"), path("link")).unwrap();
        symlink(dir.path(), path("linked-dir")).unwrap();
        mkfifoat(CWD, path("fifo"), Mode::RWXU).unwrap();

        assert_eq!(io::read_to_string(open_regular_file(&path("file")).unwrap()).unwrap(), "content");
        for name in ["link", "linked-dir/file", "fifo"] {
            assert!(open_regular_file(&path(name)).is_err(), "{name}");
        }
    }

    #[test]
    fn removal_does_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("tree/inner")).unwrap();
        fs::write(path("kept"), "").unwrap();
        symlink(dir.path(), path("tree/inner/link")).unwrap();
        symlink(dir.path(), path("link")).unwrap();

        remove_tree(&path("tree")).unwrap();
        remove_tree(&path("link")).unwrap();

        let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["kept"]);
    }

    #[test]
    fn deep_tree_is_removed_on_a_small_stack() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        fs::create_dir_all(tree.join(".removing-1/taken")).unwrap();
        let mut level = open_dir(CWD, &tree).unwrap();
        for _ in 0..3000 {
            mkdirat(&level, "d", Mode::RWXU).unwrap();
            level = open_dir(&level, "d").unwrap();
        }
        drop(level);

        let removing = std::thread::Builder::new().stack_size(256 << 10).spawn(move || remove_tree(&tree));
        removing.unwrap().join().unwrap().unwrap();

        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
