//! Lexical operations on paths, which do not access the filesystem.

use std::path::{Component, Path, PathBuf};

/// Joins `path` to the absolute `base` and removes `.` and `..` lexically. As in the kernel, `/..` is `/`.
pub fn normalize(base: impl Into<PathBuf>, path: impl AsRef<Path>) -> PathBuf {
    let mut normalized = base.into();
    for component in path.as_ref().components() {
        match component {
            Component::ParentDir => _ = normalized.pop(),
            Component::CurDir => {}
            component => normalized.push(component),
        }
    }
    normalized
}
