//! Selects the files of an assets directory that are published.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use super::{
    assets::{AssetsError, BYTES_MAX},
    private_files::{IGNORE_FILE, Omission, PROJECT_FILE, PrivateFiles},
};
use crate::assets::{FILES_MAX, is_valid_path};

/// A directory with one of these holds a program's source code.
const SOURCE_MANIFESTS: [&str; 5] = ["Cargo.toml", "go.mod", "pyproject.toml", "requirements.txt", "spin.toml"];

/// The content of a directory, by URL path.
#[derive(Default)]
pub(super) struct Listing {
    /// The host paths of the published files.
    pub files: BTreeMap<String, PathBuf>,
    /// Without [`Omission::Tooling`].
    pub omitted: BTreeMap<String, Omission>,
}

/// Lists a directory without `sources` and other private files. It checks the limits, and reads no published file.
pub(super) fn list(directory: &Path, has_handler: bool, sources: &[PathBuf]) -> Result<Listing, AssetsError> {
    let root = directory.canonicalize().map_err(AssetsError::read(directory))?;
    // An ignore file shows that the user has chosen what to publish of a project.
    let may_expose_project = has_handler && !root.join(IGNORE_FILE).exists();
    let mut manifests = SOURCE_MANIFESTS.into_iter().chain(may_expose_project.then_some(PROJECT_FILE));
    if let Some(manifest) = manifests.find(|name| root.join(name).exists()) {
        return Err(AssetsError::SourceDirectory(manifest));
    }

    let private = PrivateFiles::read(&root, sources)?;
    let Listing { mut files, mut omitted } = Listing::default();
    let mut bytes = 0_u64;
    // Symlinks can multiply directories, so these are limited too.
    let mut dir_count = 0;
    let mut pending = vec![(String::new(), root.clone())];
    while let Some((prefix, dir)) = pending.pop() {
        for entry in fs::read_dir(&dir).map_err(AssetsError::read(&dir))? {
            let mut host = entry.map_err(AssetsError::read(&dir))?.path();
            let path = format!("{prefix}/{}", host.file_name().unwrap_or_default().to_string_lossy());
            let is_ignored = || private.ignores_url(&path, host.is_dir()).then_some(Omission::Ignored);
            if let Some(omission) = private.check(&host).or_else(is_ignored) {
                omitted.extend((omission != Omission::Tooling).then_some((path, omission)));
                continue;
            }

            if host.file_name().is_none_or(|name| name.to_str().is_none()) || !is_valid_path(&path) {
                return Err(AssetsError::Name(host));
            }
            if host.is_symlink() {
                host = follow(&root, &private, &host)?;
            }

            let metadata = fs::metadata(&host).map_err(AssetsError::read(&host))?;
            if metadata.is_dir() {
                dir_count += 1;
                pending.push((path, host));
            } else if metadata.is_file() {
                bytes = bytes.saturating_add(metadata.len());
                files.insert(path, host);
            } else {
                return Err(AssetsError::NotAFile(host));
            }

            if files.len().max(dir_count) > FILES_MAX {
                return Err(AssetsError::TooMany);
            }
            if bytes > BYTES_MAX {
                return Err(AssetsError::TooLarge);
            }
        }
    }

    if files.is_empty() { Err(AssetsError::Empty) } else { Ok(Listing { files, omitted }) }
}

/// Returns the target of a symlink, which must be published under its own name too.
fn follow(root: &Path, private: &PrivateFiles<'_>, link: &Path) -> Result<PathBuf, AssetsError> {
    let target = link.canonicalize().map_err(AssetsError::read(link))?;
    let mut below_root = target.ancestors().take_while(|path| *path != root);
    let problem = if !target.starts_with(root) {
        "leaves the directory"
    } else if link.starts_with(&target) {
        "points to a directory that contains it"
    } else if below_root.any(|path| private.check(path).is_some()) {
        "points to a file that is not published"
    } else {
        return Ok(target);
    };
    Err(AssetsError::Symlink { link: link.to_owned(), problem })
}
