//! The paths of entries and links.

use std::{
    io,
    path::{Component, Path, PathBuf},
};

use super::malformed;

/// Maximum directory depth after resolving symlinks. Removing a tree takes one file descriptor per level.
pub const DEPTH_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 4095;

/// Normalizes an archive path to a relative path without `..`. Fails if it escapes the root.
pub fn sanitize_path(name: &[u8]) -> io::Result<PathBuf> {
    let quoted = || format!("{:?}", String::from_utf8_lossy(&name[..name.len().min(200)]));
    if name.len() > PATH_BYTES_MAX {
        return Err(malformed(format!("path {} is too long ({} bytes)", quoted(), name.len())));
    }

    let mut path = PathBuf::new();
    for component in from_bytes(name).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::ParentDir if !path.pop() => {
                return Err(malformed(format!("{} escapes the layer root", quoted())));
            }
            Component::ParentDir | Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }

    check_depth(&path)?;
    Ok(path)
}

pub fn check_depth(path: &Path) -> io::Result<()> {
    if path.components().count() > DEPTH_MAX {
        return Err(malformed(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    Ok(())
}

#[cfg(unix)]
pub fn from_bytes(name: &[u8]) -> &Path {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

    Path::new(OsStr::from_bytes(name))
}

/// On Windows these paths only identify entries, and no file is created at them.
#[cfg(windows)]
pub fn from_bytes(name: &[u8]) -> PathBuf {
    String::from_utf8_lossy(name).into_owned().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_paths_are_normalized_or_rejected() {
        for (name, path) in [("./a//b/", "a/b"), ("/etc/x", "etc/x"), ("a/../b", "b"), ("./", ""), ("...", "...")] {
            assert_eq!(sanitize_path(name.as_bytes()).expect(name), Path::new(path));
        }
        for name in ["..", "../x", "a/../../x", "/..", &"a/".repeat(DEPTH_MAX + 1), &"a".repeat(5000)] {
            assert!(sanitize_path(name.as_bytes()).is_err(), "{name}");
        }
    }
}
