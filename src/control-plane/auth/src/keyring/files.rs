//! The keyring on disk.
//!
//! `keyring.json` is authoritative, so that each change is atomic. The signing keys are also copied to PEM files, which clients
//! and joining servers read. The first release had only those files, and they are imported as version 0. A server saves that
//! keyring after checking that its cluster has never had a later version.

use std::{collections::BTreeMap, fs, io, path::Path};

use component_base::Clock;

use super::{Key, KeyName, Keyring, Slot};
use crate::{ClusterCa, PkiError, pki, tokens};

/// The name of the keyring's file in the PKI directory.
pub const KEYRING_FILE: &str = "keyring.json";
const SERVICE_ACCOUNT_FILE: &str = "service-account.key";
/// The CAs of earlier releases, each with the directory of its `ca.crt` and `ca.key`.
const CA_DIRS: [(KeyName, &str); 3] = [(KeyName::Peer, "peers"), (KeyName::Etcd, "etcd"), (KeyName::Cluster, "")];

impl Keyring {
    /// Returns whether the PKI directory has a keyring, or all PEM files of an earlier release.
    pub fn exists(dir: &Path) -> bool {
        let has_ca = |(_, ca_dir): &(KeyName, &str)| {
            ["ca.crt", "ca.key"].iter().all(|name| dir.join(ca_dir).join(name).exists())
        };
        dir.join(KEYRING_FILE).exists() || (CA_DIRS.iter().all(has_ca) && dir.join(SERVICE_ACCOUNT_FILE).exists())
    }

    /// Loads the keyring from the PKI directory. This never creates a key.
    ///
    /// # Errors
    /// Fails if a file is missing, inaccessible or corrupt.
    pub fn open(dir: &Path, clock: &dyn Clock) -> Result<Self, PkiError> {
        let path = dir.join(KEYRING_FILE);
        match fs::read(&path) {
            Ok(json) => {
                serde_json::from_slice(&json).map_err(|error| PkiError::Corrupt { path, reason: error.to_string() })
            }
            Err(source) if source.kind() == io::ErrorKind::NotFound && Self::exists(dir) => Self::import(dir, clock),
            Err(source) => Err(PkiError::File { path, source }),
        }
    }

    /// Like [`Self::open`], but creates the keys of a new cluster if the directory has no cluster CA.
    ///
    /// # Errors
    /// Fails like [`Self::open`].
    pub fn open_or_create(dir: &Path, clock: &dyn Clock) -> Result<Self, PkiError> {
        match Self::open(dir, clock) {
            Err(PkiError::File { source, .. })
                if source.kind() == io::ErrorKind::NotFound && !dir.join("ca.crt").exists() =>
            {
                let keyring = Self::generate(clock.now())?;
                keyring.save(dir)?;
                Ok(keyring)
            }
            opened => opened,
        }
    }

    fn import(dir: &Path, clock: &dyn Clock) -> Result<Self, PkiError> {
        let mut keys = BTreeMap::new();
        for (name, ca_dir) in CA_DIRS {
            keys.insert(name, Slot::new(ClusterCa::open_or_create(&dir.join(ca_dir), clock)?.key()));
        }

        let path = dir.join(SERVICE_ACCOUNT_FILE);
        let private_key = pki::read(&path)?;
        tokens::key_id(&private_key).map_err(|error| PkiError::Corrupt { path, reason: error.to_string() })?;
        keys.insert(KeyName::ServiceAccount, Slot::new(Key { private_key, ..Key::default() }));
        Ok(Self { version: 0, generation: 0, keys, retired_cas: Vec::new() })
    }

    /// Atomically replaces the stored keyring. [`Self::export`] updates the copies.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn save(&self, dir: &Path) -> Result<(), PkiError> {
        pki::create_private_dir(dir)?;
        let json = serde_json::to_vec_pretty(self).expect("a keyring has only string keys");
        pki::write_private(&dir.join(KEYRING_FILE), &json)
    }

    /// Writes those PEM copies that are out of date.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn export(&self, dir: &Path) -> Result<(), PkiError> {
        let write = |path: &Path, text: &str| match fs::read_to_string(path) {
            Ok(existing) if existing == text => Ok(()),
            _ => pki::write_private(path, text.as_bytes()),
        };
        write(&dir.join(SERVICE_ACCOUNT_FILE), &self.slot(KeyName::ServiceAccount).signing.private_key)?;
        for (name, ca_dir) in CA_DIRS {
            let ca_dir = dir.join(ca_dir);
            pki::create_private_dir(&ca_dir)?;
            write(&ca_dir.join("ca.key"), &self.slot(name).signing.private_key)?;
            write(&ca_dir.join("ca.crt"), &self.bundle(name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use component_base::SystemClock;

    use super::*;

    #[test]
    fn pem_files_of_an_earlier_release_open_with_a_shared_ca() {
        let dir = tempfile::tempdir().unwrap();
        let created = Keyring::open_or_create(dir.path(), &SystemClock).unwrap();
        assert_ne!(created.bundle(KeyName::KubeletServing), created.bundle(KeyName::Cluster));
        created.export(dir.path()).unwrap();
        fs::remove_file(dir.path().join(KEYRING_FILE)).unwrap();

        let imported = Keyring::open_or_create(dir.path(), &SystemClock).unwrap();
        assert_eq!(imported.version(), 0);
        for name in [KeyName::Cluster, KeyName::Peer, KeyName::Etcd, KeyName::ServiceAccount] {
            assert!(imported.slot(name) == created.slot(name), "{name:?}");
        }
        for name in [KeyName::KubeletServing, KeyName::FrontProxy] {
            assert_eq!(imported.bundle(name), created.bundle(KeyName::Cluster));
        }
    }

    #[test]
    fn missing_pem_file_is_not_replaced_by_a_new_key() {
        for name in ["ca.key", "peers/ca.crt", "etcd/ca.key", SERVICE_ACCOUNT_FILE] {
            let dir = tempfile::tempdir().unwrap();
            Keyring::open_or_create(dir.path(), &SystemClock).unwrap().export(dir.path()).unwrap();
            fs::remove_file(dir.path().join(KEYRING_FILE)).unwrap();
            fs::remove_file(dir.path().join(name)).unwrap();

            assert!(Keyring::open_or_create(dir.path(), &SystemClock).is_err(), "{name}");
            assert!(!dir.path().join(name).exists(), "{name}");
        }
    }

    #[test]
    fn sample_opens_and_corrupt_copies_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let sample = include_str!("../../data/keyring-sample.json");
        let open = |json: &str| {
            fs::write(dir.path().join(KEYRING_FILE), json).unwrap();
            Keyring::open_or_create(dir.path(), &SystemClock).map_err(|error| error.to_string())
        };

        let keyring = open(sample).ok().unwrap();
        assert_eq!((keyring.version(), keyring.generation()), (3, 1));
        assert_eq!(keyring.bundle(KeyName::Cluster).matches("BEGIN CERTIFICATE").count(), 2);
        assert!(keyring.slot(KeyName::Cluster).rotated_at.is_some());

        for corrupt in [
            &sample[..100],
            &sample.replace("\"peer\"", "\"etcd\""),
            &sample.replace("PRIVATE KEY-----\\nM", "PRIVATE KEY-----\\nA"),
        ] {
            assert!(open(corrupt).err().unwrap().contains(KEYRING_FILE));
        }
    }
}
