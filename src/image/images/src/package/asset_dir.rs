//! Selects the files of an assets directory that are published.

use std::{
    collections::BTreeMap,
    fs::Metadata,
    path::{Path, PathBuf},
};

use build_context::{Entry, Filter, Symlinks};

use super::{
    assets::{AssetsError, BYTES_MAX},
    private_files::{IGNORE_FILE, Omission, PROJECT_FILE, PrivateFiles},
};
use crate::assets::{FILES_MAX, is_valid_path};

/// A directory with one of these holds a program's source code.
const SOURCE_MANIFESTS: [&str; 5] = ["Cargo.toml", "go.mod", "pyproject.toml", "requirements.txt", "spin.toml"];
const UNPUBLISHED: &str = "points to a file that is not published";

/// The content of a directory, by URL path.
pub(super) struct Listing {
    /// The host paths of the published files.
    pub files: BTreeMap<String, PathBuf>,
    /// Without [`Omission::Tooling`].
    pub omitted: BTreeMap<String, Omission>,
}

/// Lists a directory without `sources` and other private files. It checks the limits before it reads a file.
pub(super) fn list(
    directory: &Path,
    filter: &Filter,
    has_handler: bool,
    sources: &[PathBuf],
) -> Result<Listing, AssetsError> {
    let root = dunce::canonicalize(directory).map_err(AssetsError::read(directory))?;
    // An ignore file shows that the user has chosen what to publish of a project.
    let may_expose_project = has_handler && !root.join(IGNORE_FILE).exists();
    let mut manifests = SOURCE_MANIFESTS.into_iter().chain(may_expose_project.then_some(PROJECT_FILE));
    if let Some(manifest) = manifests.find(|name| root.join(name).exists()) {
        return Err(AssetsError::SourceDirectory(manifest));
    }

    let private = PrivateFiles::read(&root, filter, sources)?;
    let mut omitted = BTreeMap::new();
    let mut usage = Usage::default();
    let mut listing = filter.walk(&root, Symlinks::Follow, |entry| {
        let &Entry { host, metadata, .. } = entry;
        let path = format!("/{}", entry.path);
        let is_ignored = || private.ignores_url(&path, host.is_dir()).then_some(Omission::Ignored);
        if let Some(omission) = private.check(host).or_else(is_ignored) {
            omitted.extend((omission != Omission::Tooling).then_some((path, omission)));
            return Ok(false);
        }
        match entry.omission {
            Some(build_context::Omission::Target) => {
                return Err(AssetsError::Symlink { link: host.to_owned(), problem: UNPUBLISHED });
            }
            Some(_) => return Ok(true),
            None => {}
        }

        if host.file_name().is_none_or(|name| name.to_str().is_none()) || !is_valid_path(&path) {
            return Err(AssetsError::Name(host.to_owned()));
        }
        if host.is_symlink() {
            check_symlink(&root, &private, host)?;
        }
        let metadata = metadata.filter(|metadata| metadata.is_dir() || metadata.is_file());
        usage.add(metadata.ok_or_else(|| AssetsError::NotAFile(host.to_owned()))?).map(|()| true)
    })?;
    filter.screen(&mut listing)?;

    omitted.extend(listing.omitted.into_iter().map(|(path, reason)| (format!("/{path}"), Omission::Filtered(reason))));
    let files = BTreeMap::from_iter(listing.files.into_iter().map(|(path, file)| (format!("/{path}"), file.host)));
    if files.is_empty() { Err(AssetsError::Empty) } else { Ok(Listing { files, omitted }) }
}

/// The part of the limits that a directory has used so far.
#[derive(Default)]
struct Usage {
    files: usize,
    /// Symlinks can multiply directories, so these are limited too.
    dirs: usize,
    bytes: u64,
}

impl Usage {
    fn add(&mut self, metadata: &Metadata) -> Result<(), AssetsError> {
        if metadata.is_dir() {
            self.dirs += 1;
        } else {
            self.files += 1;
            self.bytes = self.bytes.saturating_add(metadata.len());
        }

        if self.files.max(self.dirs) > FILES_MAX {
            return Err(AssetsError::TooMany);
        }
        if self.bytes > BYTES_MAX { Err(AssetsError::TooLarge) } else { Ok(()) }
    }
}

/// The target of a symlink must be published under its own name too.
fn check_symlink(root: &Path, private: &PrivateFiles<'_>, link: &Path) -> Result<(), AssetsError> {
    let target = dunce::canonicalize(link).map_err(AssetsError::read(link))?;
    let mut below_root = target.ancestors().take_while(|path| *path != root);
    let problem = if !target.starts_with(root) {
        "leaves the directory"
    } else if link.starts_with(&target) {
        "points to a directory that contains it"
    } else if below_root.any(|path| private.check(path).is_some()) {
        UNPUBLISHED
    } else {
        return Ok(());
    };
    Err(AssetsError::Symlink { link: link.to_owned(), problem })
}
