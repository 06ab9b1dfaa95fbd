//! Packages a binary with files in layers of their own, so that a new version shares the unchanged ones.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{Artifact, Blob, PackageError, archive, manifest_blob};
use crate::{
    files::{PROGRAM_BYTES_MAX, read_bounded},
    layout::FILES_LAYER,
};

/// The host files that make up an artifact, which the build of a project writes as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Contents {
    /// The Wasm binary.
    pub component: PathBuf,
    /// The host paths of each layer's files, by their paths relative to the guest's root directory.
    pub layers: Vec<BTreeMap<String, PathBuf>>,
    /// The host files from which those were built.
    #[serde(default)]
    pub sources: Vec<PathBuf>,
}

impl Contents {
    /// The name by which [`Artifact::from_path`] recognizes the file.
    pub const FILE_NAME: &str = "contents.json";
}

impl Artifact {
    /// Returns whether the artifact is a binary with layers of files.
    pub fn has_files(&self) -> bool {
        self.layers.iter().any(|layer| layer.media_type == FILES_LAYER)
    }

    pub(super) fn from_contents(path: &Path) -> Result<Self, PackageError> {
        let text = read_bounded(path, PROGRAM_BYTES_MAX).map_err(PackageError::Io)?;
        let contents: Contents = serde_json::from_slice(&text).map_err(PackageError::Contents)?;

        let mut artifact = Self::from_binary(&contents.component)?;
        artifact.sources.extend(contents.sources);
        artifact.sources.extend(contents.layers.iter().flat_map(BTreeMap::values).cloned());
        for files in contents.layers.into_iter().filter(|files| !files.is_empty()) {
            artifact.layers.push(Blob::new(FILES_LAYER, archive(files, |_, _| {})?));
        }
        artifact.manifest =
            manifest_blob(None, &artifact.config, artifact.layers.iter().map(Blob::descriptor).collect());
        Ok(artifact)
    }
}
