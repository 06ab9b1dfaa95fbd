//! `hostPath` volumes, which are checked against their `type` and keep their ownership.

use std::{
    fs::{self, File, FileType},
    os::unix::fs::FileTypeExt,
    path::Path,
};

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::{SetupError, plan::Setup};

/// A `hostPath` volume.
pub(super) struct HostPath(pub HostPathVolumeSource);

impl Setup for HostPath {
    fn apply(self: Box<Self>, path: &Path, _group: Option<u32>) -> Result<(), SetupError> {
        check_type(path, self.0.type_.as_deref().unwrap_or_default())
    }

    fn external_path(&self) -> Option<&Path> {
        Some(Path::new(&self.0.path))
    }
}

/// Checks that `path` has the `hostPath` type `kind`, and creates it if that type allows it.
pub(super) fn check_type(path: &Path, kind: &str) -> Result<(), SetupError> {
    let found = fs::metadata(path).ok().map(|metadata| metadata.file_type());
    let require = |has_type: fn(&FileType) -> bool, expected| match found {
        Some(found) if has_type(&found) => Ok(()),
        _ => Err(SetupError::HostPathType { path: path.to_owned(), expected }),
    };

    match (kind, found) {
        ("FileOrCreate", None) => File::create(path).map(drop).map_err(SetupError::io(path)),
        ("File" | "FileOrCreate", _) => require(FileType::is_file, "a file"),
        ("Directory", _) | ("DirectoryOrCreate", Some(_)) => require(FileType::is_dir, "a directory"),
        ("Socket", _) => require(FileType::is_socket, "a socket file"),
        ("CharDevice", _) => require(FileType::is_char_device, "a character device"),
        ("BlockDevice", _) => require(FileType::is_block_device, "a block device"),
        // `DirectoryOrCreate`, or no type, for which container runtimes also create a missing directory.
        (_, None) => fs::create_dir_all(path).map_err(SetupError::io(path)),
        (_, Some(_)) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_path_is_created_only_if_its_type_allows_it() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for (kind, is_dir) in [
            ("", Some(true)),
            ("DirectoryOrCreate", Some(true)),
            ("FileOrCreate", Some(false)),
            ("Directory", None),
            ("File", None),
            ("Socket", None),
        ] {
            let path = dir.path().join(format!("path{kind}"));
            assert_eq!(check_type(&path, kind).is_ok(), is_dir.is_some(), "{kind}");
            assert_eq!(path.metadata().ok().map(|metadata| metadata.is_dir()), is_dir, "{kind}");
        }
    }

    #[test]
    fn existing_path_must_have_its_type() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        for kind in ["", "File", "FileOrCreate"] {
            check_type(file.path(), kind).expect(kind);
        }

        let error = check_type(file.path(), "DirectoryOrCreate").expect_err("it is a file");
        let expected = format!("hostPath type check failed: {} is not a directory", file.path().display());
        assert_eq!(error.to_string(), expected);
    }
}
