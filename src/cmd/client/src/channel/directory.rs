//! Reads the manifests that `coracle channel publish` is given.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use cli_base::CliError;
use fleet::{Manifest, artifact};
use serde_json::Value;

use super::ChannelError;
use crate::ClientError;

/// Returns the objects of a file, or of the files in a directory in the order of their paths. Unless `may_skip`, a file with a
/// `.skip` file is an error.
pub fn read(path: &Path, may_skip: bool) -> Result<Vec<Value>, ClientError> {
    let mut manifests = Vec::new();
    for file in files(path, may_skip)? {
        let text = fs_utils::text::read(&file).map_err(CliError::file(&file))?;
        manifests.extend(artifact::parse_file(&file, &text).map_err(ChannelError::from)?);
    }
    if manifests.is_empty() {
        return Err(CliError::Usage(format!("{} has no manifests", path.display())).into());
    }

    reject_duplicates(&manifests)?;
    Ok(manifests.into_iter().map(|manifest| manifest.object).collect())
}

/// Identical copies are harmless.
fn reject_duplicates(manifests: &[Manifest]) -> Result<(), ClientError> {
    let mut seen = HashMap::new();
    for manifest in manifests {
        let Manifest { file, api_version, kind, namespace, name, object, .. } = manifest;
        let first =
            *seen.entry((api_version, kind, namespace.as_deref().unwrap_or("default"), name)).or_insert(manifest);
        if first.object != *object {
            let message = format!("{kind} {name} differs between {} and {}", first.file.display(), file.display());
            return Err(CliError::Usage(message).into());
        }
    }
    Ok(())
}

fn files(path: &Path, may_skip: bool) -> Result<Vec<PathBuf>, ClientError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let listing = manifest_file::directory::list(path, |_| {});
    if let Some((path, error)) = listing.errors.into_iter().next() {
        return Err(CliError::file(&path)(error).into());
    }
    if let Some(file) = listing.skipped.into_iter().next().filter(|_| !may_skip) {
        return Err(ChannelError::Skipped(file).into());
    }
    Ok(listing.files)
}
