//! The files of the PKI directory that all servers share. A joining server receives them, and a snapshot contains them.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use auth::{PkiError, keyring::KEYRING_FILE, pki};

/// The PEM files that all servers share, relative to the PKI directory. A keyring, if there is one, is sent with them.
const SHARED_KEYS: [&str; 7] =
    ["ca.crt", "ca.key", "service-account.key", "peers/ca.crt", "peers/ca.key", "etcd/ca.crt", "etcd/ca.key"];
/// The directory of the peer CA, relative to the PKI directory.
const PEER_CA_DIR: &str = "peers";
/// The directory of the etcd CA, relative to the PKI directory.
const ETCD_CA_DIR: &str = "etcd";

/// The reason that the shared keys could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum KeyFilesError {
    /// A file is missing, or could not be read or deleted.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file or directory could not be created.
    #[error(transparent)]
    Write(#[from] PkiError),
}

/// Whether `pki_dir` has a cluster CA.
pub fn exist(pki_dir: &Path) -> bool {
    pki_dir.join(SHARED_KEYS[0]).exists()
}

/// Reads the shared keys by their relative paths.
///
/// # Errors
/// Fails if a key file cannot be read.
pub fn read(pki_dir: &Path) -> Result<BTreeMap<String, String>, KeyFilesError> {
    let text = |name: &&str| {
        let path = pki_dir.join(name);
        let text = fs::read_to_string(&path).map_err(|source| KeyFilesError::Io { path, source })?;
        Ok(((*name).to_owned(), text))
    };
    let keyring = pki_dir.join(KEYRING_FILE).exists().then_some(KEYRING_FILE);
    SHARED_KEYS.iter().chain(&keyring).map(text).collect()
}

/// Writes the output of [`read`] to a PKI directory.
pub fn write(keys: &BTreeMap<String, String>, pki_dir: &Path) -> Result<(), KeyFilesError> {
    pki::create_private_dir(pki_dir)?;
    crate::spare::delete(pki_dir)?;
    for ca_dir in [PEER_CA_DIR, ETCD_CA_DIR] {
        pki::create_private_dir(&pki_dir.join(ca_dir))?;
    }

    for name in SHARED_KEYS {
        let path = pki_dir.join(name);
        let Some(text) = keys.get(name) else {
            let source = io::Error::new(io::ErrorKind::NotFound, "key is missing from the join response");
            return Err(KeyFilesError::Io { path, source });
        };
        pki::write_private(&path, text.as_bytes())?;
    }

    let path = pki_dir.join(KEYRING_FILE);
    match keys.get(KEYRING_FILE) {
        Some(keyring) => Ok(pki::write_private(&path, keyring.as_bytes())?),
        // An interrupted join of another cluster has left it.
        None if path.exists() => fs::remove_file(&path).map_err(|source| KeyFilesError::Io { path, source }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(names: impl IntoIterator<Item = &'static str>) -> BTreeMap<String, String> {
        names.into_iter().map(|name| (name.to_owned(), format!("content of {name}"))).collect()
    }

    #[test]
    fn keyring_of_an_earlier_write_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for keys in [keys(SHARED_KEYS.into_iter().chain([KEYRING_FILE])), keys(SHARED_KEYS)] {
            write(&keys, dir.path()).unwrap();
            assert_eq!(read(dir.path()).unwrap(), keys);
        }
    }

    #[test]
    fn missing_key_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = write(&keys(["ca.crt"]), dir.path()).unwrap_err();
        assert!(matches!(error, KeyFilesError::Io { path, .. } if path.ends_with("ca.key")));
    }
}
