//! Reads the manifests that `coracle channel publish` is given.

use std::{collections::HashMap, fs, path::Path};

use fleet::{Manifest, artifact};
use serde_json::Value;

use super::ChannelError;
use crate::CliError;

/// This also ends a symlink loop.
const DEPTH_MAX: usize = 8;

/// Returns the objects of a file, or of the files in a directory in the order of their paths.
pub fn read(path: &Path) -> Result<Vec<Value>, CliError> {
    let mut manifests = Vec::new();
    add(path, 0, &mut manifests)?;
    if manifests.is_empty() {
        return Err(CliError::Usage(format!("{} has no manifests", path.display())));
    }

    reject_duplicates(&manifests)?;
    Ok(manifests.into_iter().map(|manifest| manifest.object).collect())
}

/// Identical copies are harmless.
fn reject_duplicates(manifests: &[Manifest]) -> Result<(), CliError> {
    let mut seen = HashMap::new();
    for manifest in manifests {
        let Manifest { file, api_version, kind, namespace, name, object, .. } = manifest;
        let first =
            *seen.entry((api_version, kind, namespace.as_deref().unwrap_or("default"), name)).or_insert(manifest);
        if first.object != *object {
            let message = format!("{kind} {name} differs between {} and {}", first.file.display(), file.display());
            return Err(CliError::Usage(message));
        }
    }
    Ok(())
}

fn add(path: &Path, depth: usize, manifests: &mut Vec<Manifest>) -> Result<(), CliError> {
    if !path.is_dir() {
        let text = fs_utils::text::read(path).map_err(CliError::file(path))?;
        manifests.extend(artifact::parse_file(path, &text).map_err(ChannelError::from)?);
        return Ok(());
    }
    if depth > DEPTH_MAX {
        return Err(CliError::Usage(format!("{} is more than {DEPTH_MAX} directories deep", path.display())));
    }

    let names = fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<_> = names.map_err(CliError::file(path))?;
    names.sort();
    for name in names.iter().filter(|name| !name.as_encoded_bytes().starts_with(b".")) {
        let child = path.join(name);
        if child.is_dir() || artifact::is_manifest_file(name.as_ref()) {
            add(&child, depth + 1, manifests)?;
        }
    }
    Ok(())
}
