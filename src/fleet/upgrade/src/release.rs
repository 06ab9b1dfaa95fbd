//! The signed description of a release. A package's version and architecture are in its name, so the signature covers them.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use semver::Version;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use signature::PublicKeys;

const CHECKSUMS_FILE: &str = "SHA256SUMS";
const SIGNATURE_FILE: &str = "SHA256SUMS.sig";
const TEXT_BYTES_MAX: u64 = 64 << 10;
pub(crate) const PACKAGE_BYTES_MAX: u64 = 1 << 30;

/// The packages of an upgrade, with the files that authenticate them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The content of `SHA256SUMS`.
    pub checksums: String,
    /// The content of `SHA256SUMS.sig`: a signature of `checksums`, in Base64.
    pub signature: String,
    /// The file names of the tarballs.
    pub packages: Vec<String>,
}

/// A tarball of a [`Release`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package {
    /// The version of its binary.
    pub version: Version,
    /// The Debian name of its architecture.
    pub architecture: String,
    /// In lower-case hex.
    pub sha256: String,
}

/// The reason that files are not a usable release.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    /// A file is unreadable or too large.
    #[error("failed to read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file name is not that of a tarball.
    #[error("{0:?} is not a release tarball; expected coracle-VERSION-linux-ARCH.tar.gz")]
    Name(String),
    /// The packages do not belong together.
    #[error("the packages must be in one directory and of one version, with at most one for each architecture")]
    Mixed,
    /// The checksums do not cover a package.
    #[error("{CHECKSUMS_FILE} has no entry for {0}")]
    Unlisted(String),
    /// A package differs from its checksum.
    #[error("{0} is corrupt: its SHA-256 differs from the one in {CHECKSUMS_FILE}")]
    Corrupt(String),
    /// The signature is malformed, of other checksums, or by another key.
    #[error("{SIGNATURE_FILE} is not a signature of {CHECKSUMS_FILE} by any key in --upgrade-key-file")]
    Signature,
    /// A package has the right checksum, but no usable binary.
    #[error("failed to extract the binary from {name}: {source}")]
    Archive {
        /// The package's file name.
        name: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl Release {
    /// Reads tarballs and the checksums and signature beside them, and returns the tarballs' content too. The signature is not verified.
    ///
    /// # Errors
    /// Fails unless the files are intact packages of one release.
    pub fn read(paths: &[PathBuf]) -> Result<(Self, Vec<Bytes>), ReleaseError> {
        let names = Vec::from_iter(paths.iter().map(|path| path.file_name().unwrap_or_default().to_string_lossy()));
        let parsed = names.iter().map(|name| parse_name(name)).collect::<Result<Vec<_>, _>>()?;
        let belongs = |index: usize| {
            let (version, architecture) = &parsed[index];
            paths[index].parent() == paths[0].parent()
                && parsed[..index].iter().all(|other| other.0 == *version && other.1 != *architecture)
        };
        let first = paths.first().filter(|_| (0..paths.len()).all(belongs)).ok_or(ReleaseError::Mixed)?;

        let release = Self {
            checksums: read_text(&first.with_file_name(CHECKSUMS_FILE))?,
            signature: read_text(&first.with_file_name(SIGNATURE_FILE))?,
            packages: names.iter().map(ToString::to_string).collect(),
        };

        let mut contents = Vec::new();
        for (path, name) in paths.iter().zip(&release.packages) {
            let expected = release.package(name)?.sha256;
            let content = read_limited(path, PACKAGE_BYTES_MAX)?;
            if hex::encode(Sha256::digest(&content)) != expected {
                return Err(ReleaseError::Corrupt(name.clone()));
            }
            crate::archive::extract_binary(&content[..], &mut io::sink())
                .map_err(|source| ReleaseError::Archive { name: name.clone(), source })?;
            contents.push(content.into());
        }
        Ok((release, contents))
    }

    /// Checks the signature.
    ///
    /// # Errors
    /// Fails unless one of `keys` has signed the checksums.
    pub fn verify(&self, keys: &PublicKeys) -> Result<(), ReleaseError> {
        let encoded: String = self.signature.split_whitespace().collect();
        let is_valid =
            STANDARD.decode(encoded).is_ok_and(|signature| keys.verify(self.checksums.as_bytes(), &signature));
        if is_valid { Ok(()) } else { Err(ReleaseError::Signature) }
    }

    /// Returns the package for an architecture, if there is one.
    pub fn package_for(&self, architecture: &str) -> Option<Package> {
        let mut packages = self.packages.iter().filter_map(|name| self.package(name).ok());
        packages.find(|package| package.architecture == architecture)
    }

    /// Returns the version of the packages, or `None` if there is no valid one.
    pub fn version(&self) -> Option<Version> {
        Some(parse_name(self.packages.first()?).ok()?.0)
    }

    fn package(&self, name: &str) -> Result<Package, ReleaseError> {
        let (version, architecture) = parse_name(name)?;
        // The digest becomes a part of paths and URLs.
        let is_digest = |text: &str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let mut entries = self.checksums.lines().filter_map(|line| line.split_once(' '));
        // sha256sum marks a file that it has read in binary mode with an asterisk.
        let entry = entries.find(|(digest, file)| is_digest(digest) && file.trim_start_matches([' ', '*']) == name);

        let (sha256, _) = entry.ok_or_else(|| ReleaseError::Unlisted(name.to_owned()))?;
        Ok(Package { version, architecture: architecture.to_owned(), sha256: sha256.to_ascii_lowercase() })
    }
}

/// Returns the version and the architecture.
fn parse_name(name: &str) -> Result<(Version, &str), ReleaseError> {
    let parse = || {
        let (version, architecture) = name.strip_prefix("coracle-")?.strip_suffix(".tar.gz")?.rsplit_once("-linux-")?;
        Some((version.parse().ok()?, architecture))
    };
    parse().ok_or_else(|| ReleaseError::Name(name.to_owned()))
}

fn read_text(path: &Path) -> Result<String, ReleaseError> {
    String::from_utf8(read_limited(path, TEXT_BYTES_MAX)?)
        .map_err(|error| ReleaseError::Read { path: path.to_owned(), source: io::Error::other(error) })
}

fn read_limited(path: &Path, limit: u64) -> Result<Vec<u8>, ReleaseError> {
    let read = || {
        let file = File::open(path)?;
        if file.metadata()?.len() > limit {
            return Err(io::Error::other(format!("the file is larger than {} KiB", limit >> 10)));
        }
        let mut content = Vec::new();
        file.take(limit).read_to_end(&mut content)?;
        Ok(content)
    };
    read().map_err(|source| ReleaseError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::archive::tests::tarball;

    const AMD64: &str = "coracle-1.2.0-rc.1-linux-amd64.tar.gz";
    const ARM64: &str = "coracle-1.2.0-rc.1-linux-arm64.tar.gz";

    /// Returns a directory with two packages that `release.key` has signed, and the key `other`.
    fn release_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("create directory");
        for name in [AMD64, ARM64] {
            fs::write(dir.path().join(name), tarball("coracle/bin/coracle", name.as_bytes())).expect("write package");
        }

        let script = "for key in release other; do
                openssl ecparam -genkey -name prime256v1 -noout -out $key.key; openssl pkey -in $key.key -pubout -out $key.pub
            done
            sha256sum coracle-* >SHA256SUMS; openssl dgst -sha256 -sign release.key SHA256SUMS | base64 >SHA256SUMS.sig";
        assert!(Command::new("sh").args(["-ec", script]).current_dir(&dir).status().expect("run sh").success());
        dir
    }

    #[test]
    fn signature_is_valid_only_for_its_key_and_checksums() {
        let dir = release_dir();
        let keys = |name: &str| PublicKeys::read(&[dir.path().join(name)]).expect("read key");
        let (release, _) = Release::read(&[AMD64, ARM64].map(|name| dir.path().join(name))).expect("valid release");

        assert!(release.verify(&keys("release.pub")).is_ok());
        assert!(release.verify(&keys("other.pub")).is_err());
        let renamed = Release { checksums: release.checksums.replace("1.2.0", "9.0.0"), ..release.clone() };
        assert!(renamed.verify(&keys("release.pub")).is_err());
        assert!(Release { signature: String::new(), ..release }.verify(&keys("release.pub")).is_err());
    }

    #[test]
    fn package_is_selected_by_architecture() {
        let dir = release_dir();
        let (release, contents) = Release::read(&[dir.path().join(ARM64)]).expect("valid release");

        let package = release.package_for("arm64").expect("the package");
        assert_eq!(package.version.to_string(), "1.2.0-rc.1");
        assert_eq!(package.sha256, hex::encode(Sha256::digest(&contents[0])));
        assert_eq!(release.package_for("amd64"), None);
    }

    #[test]
    fn unusable_files_are_rejected() {
        let dir = release_dir();
        let read = |names: &[&str]| Release::read(&Vec::from_iter(names.iter().map(|name| dir.path().join(name))));

        assert!(matches!(read(&["coracle_1.2.0_amd64.deb"]), Err(ReleaseError::Name(_))));
        assert!(matches!(read(&[AMD64, AMD64]), Err(ReleaseError::Mixed)));
        assert!(matches!(read(&[AMD64, "coracle-1.3.0-linux-arm64.tar.gz"]), Err(ReleaseError::Mixed)));
        assert!(matches!(read(&["coracle-1.3.0-linux-arm64.tar.gz"]), Err(ReleaseError::Unlisted(_))));

        fs::write(dir.path().join(AMD64), "altered").expect("write package");
        assert!(matches!(read(&[AMD64]), Err(ReleaseError::Corrupt(_))));
        fs::remove_file(dir.path().join(SIGNATURE_FILE)).expect("remove signature");
        assert!(matches!(read(&[ARM64]), Err(ReleaseError::Read { path, .. }) if path.ends_with(SIGNATURE_FILE)));
    }
}
