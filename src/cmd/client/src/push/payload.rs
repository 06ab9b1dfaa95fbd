//! Opens the file that a push names.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use cli_base::CliError;
use images::{
    ExtractedArchive,
    package::{self, Artifact},
};
use oci::Payload;
use tempfile::TempDir;

use crate::ClientError;

/// A file with one or more images. It must outlive its payloads.
pub enum ImageFile {
    Artifact(Box<Artifact>),
    Archive { archive: ExtractedArchive, _dir: TempDir },
}

impl ImageFile {
    /// Packages a Wasm binary or Spin application, or extracts an archive.
    pub fn open(file: &Path) -> Result<Self, ClientError> {
        if package::spin_manifest(file).is_some()
            || file.ends_with(package::Contents::FILE_NAME)
            || is_wasm(file).map_err(CliError::file(file))?
        {
            return Ok(Self::Artifact(Box::new(Artifact::from_path(file)?)));
        }

        let dir = tempfile::tempdir().map_err(CliError::file(&std::env::temp_dir()))?;
        Ok(Self::Archive { archive: ExtractedArchive::open(file, dir.path())?, _dir: dir })
    }

    /// Returns the image to push as `name`, which selects among an archive's images.
    pub fn payload(&self, name: &str) -> Result<Payload, ClientError> {
        match self {
            Self::Artifact(artifact) => Ok(Payload::from(&**artifact)),
            Self::Archive { archive, .. } => Ok(archive.image(name)?),
        }
    }
}

fn is_wasm(file: &Path) -> io::Result<bool> {
    let mut magic = Vec::new();
    if !file.is_dir() {
        File::open(file)?.take(4).read_to_end(&mut magic)?;
    }
    Ok(magic == b"\0asm")
}
