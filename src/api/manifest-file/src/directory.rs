//! Finds the manifest files of a directory, for the manifests directory and for `coracle channel publish`.

use std::{
    io,
    path::{Path, PathBuf},
};

use walkdir::WalkDir;

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// As in k3s, the file `NAME.skip` disables the file `NAME`.
const SKIP_EXTENSION: &str = "skip";
/// The maximum depth of subdirectories.
const DEPTH_MAX: usize = 8;

/// The result of [`list`]. Each list is sorted by path.
#[derive(Debug, Default)]
pub struct Listing {
    /// The manifest files.
    pub files: Vec<PathBuf>,
    /// The files that a `.skip` file disables.
    pub skipped: Vec<PathBuf>,
    /// The entries that could not be read. A broken symlink is one, because it may stand for a whole directory.
    pub errors: Vec<(PathBuf, io::Error)>,
}

/// Lists the manifest files below `root`. It follows symlinks, and ignores hidden files and directories.
///
/// `on_directory` gets each directory before its entries are read, so a watch that it adds misses no change.
pub fn list(root: &Path, mut on_directory: impl FnMut(&Path)) -> Listing {
    let mut listing = Listing::default();
    let is_ignored = |path: &Path| path != root && is_hidden(path);

    // A sorted walk would read a directory before it yields it.
    let walk = WalkDir::new(root).follow_links(true).max_depth(DEPTH_MAX + 1);
    for entry in walk.into_iter().filter_entry(|entry| !is_ignored(entry.path())) {
        match entry {
            Ok(entry) if entry.file_type().is_dir() && entry.depth() > DEPTH_MAX => {
                let error = io::Error::other(format!("it is more than {DEPTH_MAX} directories deep"));
                listing.errors.push((entry.into_path(), error));
            }
            Ok(entry) if entry.file_type().is_dir() => on_directory(entry.path()),
            Ok(entry) if entry.depth() == 0 => listing.errors.push((root.into(), io::ErrorKind::NotADirectory.into())),
            Ok(entry) if !has_extension(entry.path()) => {}
            Ok(entry) if is_skipped(entry.path()) => listing.skipped.push(entry.into_path()),
            Ok(entry) => listing.files.push(entry.into_path()),
            Err(error) => match error.path().unwrap_or(root).to_owned() {
                path if is_ignored(&path) => {}
                path if has_extension(&path) && is_skipped(&path) => listing.skipped.push(path),
                path => {
                    let error = error.into_io_error().unwrap_or_else(|| io::Error::other("it is a symlink loop"));
                    listing.errors.push((path, error));
                }
            },
        }
    }

    listing.files.sort();
    listing.skipped.sort();
    listing.errors.sort_by(|(a, _), (b, _)| a.cmp(b));
    listing
}

/// Whether `path` ends in `.yaml`, `.yml` or `.json`, in any case.
pub fn has_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known)))
}

/// Whether the last component of `path` is a name that starts with a dot.
pub fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Whether a `.skip` file disables the file at `path`.
pub fn is_skipped(path: &Path) -> bool {
    path.with_added_extension(SKIP_EXTENSION).symlink_metadata().is_ok()
}
