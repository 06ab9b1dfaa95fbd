//! Selects the files of an assets directory that are published.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use super::assets::{AssetsError, BYTES_MAX};
use crate::assets::{FILES_MAX, is_valid_path};

const PROJECT_FILE: &str = "coracle.toml";
/// A directory with one of these holds a program's source code.
const SOURCE_MANIFESTS: [&str; 5] = ["Cargo.toml", "go.mod", "pyproject.toml", "requirements.txt", "spin.toml"];
/// These are skipped in a directory with a `coracle.toml`, `package.json` or `wrangler.*`.
const PROJECT_ENTRIES: &str = "bun.lock bun.lockb coracle.toml dockerfile makefile migrations node_modules \
    package-lock.json package.json pnpm-lock.yaml target tsconfig.json wrangler.json wrangler.jsonc wrangler.toml yarn.lock";
const PROJECT_MARKERS: [&str; 5] = [PROJECT_FILE, "package.json", "wrangler.json", "wrangler.jsonc", "wrangler.toml"];

/// Returns the host paths of the published files, by URL path. It checks the limits, and reads no file.
pub(super) fn list(directory: &Path, has_handler: bool) -> Result<BTreeMap<String, PathBuf>, AssetsError> {
    let root = directory.canonicalize().map_err(AssetsError::read(directory))?;
    let mut manifests = SOURCE_MANIFESTS.into_iter().chain(has_handler.then_some(PROJECT_FILE));
    if let Some(manifest) = manifests.find(|name| root.join(name).exists()) {
        return Err(AssetsError::SourceDirectory(manifest));
    }

    let mut files = BTreeMap::new();
    let mut bytes = 0_u64;
    // Symlinks can multiply directories, so these are limited too.
    let mut dir_count = 0;
    let mut pending = vec![(String::new(), root.clone())];
    while let Some((prefix, dir)) = pending.pop() {
        for entry in fs::read_dir(&dir).map_err(AssetsError::read(&dir))? {
            let mut host = entry.map_err(AssetsError::read(&dir))?.path();
            if is_skipped(&root, &host) {
                continue;
            }

            let name = host.file_name().and_then(|name| name.to_str());
            let path = name.map(|name| format!("{prefix}/{name}")).filter(|path| is_valid_path(path));
            let path = path.ok_or_else(|| AssetsError::Name(host.clone()))?;
            if host.is_symlink() {
                host = follow(&root, &host)?;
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

    if files.is_empty() { Err(AssetsError::Empty) } else { Ok(files) }
}

/// Returns the target of a symlink, which must be published under its own name too.
fn follow(root: &Path, link: &Path) -> Result<PathBuf, AssetsError> {
    let target = link.canonicalize().map_err(AssetsError::read(link))?;
    let mut below_root = target.ancestors().take_while(|path| *path != root);
    let problem = if !target.starts_with(root) {
        "leaves the directory"
    } else if link.starts_with(&target) {
        "points to a directory that contains it"
    } else if below_root.any(|path| is_skipped(root, path)) {
        "points to a file that is not published"
    } else {
        return Ok(target);
    };
    Err(AssetsError::Symlink { link: link.to_owned(), problem })
}

/// Returns whether the last component of `path` excludes it.
fn is_skipped(root: &Path, path: &Path) -> bool {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return true };
    let name = name.to_string_lossy().to_ascii_lowercase();
    if name.starts_with('.') {
        return name != ".well-known";
    }

    // Some bundlers write a `node_modules` further down, which the site needs.
    if name == "node_modules" && dir == root {
        return true;
    }
    let is_project_entry = name.ends_with(".env") || PROJECT_ENTRIES.split(' ').any(|entry| entry == name);
    is_project_entry && PROJECT_MARKERS.iter().any(|marker| dir.join(marker).exists())
}
