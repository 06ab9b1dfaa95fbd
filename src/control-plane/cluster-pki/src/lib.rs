//! A server's copy of the cluster's CAs and service account keys, the leaf certificates that they sign, and their rotation.
//!
//! ```text
//!  certificates   leaf certificates that renew themselves; `tls` builds client configurations from them
//!  key_files      the files that a join or a snapshot copies
//!  spare          a second copy of those files, which repairs them
//!  rotation       coordinates a change of the keys across all servers
//!  exchange       carries a keyring over a peer connection
//!  api            the routes behind `coracle certificate`, and the CA bundles for nodes
//! ```
//!
//! The keys form a versioned [`Keyring`]. It never enters the store, so Raft snapshots and the etcd API do not expose it.
//! Servers exchange it over peer connections instead, and [`Pki`] puts each new version into effect without a restart. The
//! leader then announces the version, and agents fetch the CA bundles, renew their certificates and report that on their
//! Node.
//!
//! A server issues its own certificates at start-up, and renews each on the first handshake after two thirds of its
//! lifetime. There is no timer, so the next connection also handles a clock jump.

#![forbid(unsafe_code)]

mod api;
mod certificates;
mod exchange;
pub mod key_files;
mod rotation;
pub mod spare;
pub mod tls;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use auth::{
    CaBundles, ClientCas, PkiError, TokenSigner,
    keyring::{KeyName, Keyring},
    pki::CertKeyPair,
};
use component_base::{SharedClock, SharedEntropy};
use jiff::Timestamp;
use net_utils::tls::{TrustBundle, TrustError};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::{
    api::{CertificateList, KeyInfo, routes},
    certificates::{ClockTime, RenewalError, RotatingCert, UsagePeriod},
    rotation::{RotateRequest, Rotation},
};

const DEFAULT_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Returns the issuers of service account tokens: the `configured` ones, and then the default, so that the tokens of running
/// Pods stay valid. The first one signs.
pub fn issuers(configured: &[String]) -> Vec<String> {
    let mut issuers = configured.to_vec();
    if !issuers.iter().any(|issuer| issuer == DEFAULT_ISSUER) {
        issuers.push(DEFAULT_ISSUER.to_owned());
    }
    issuers
}

/// The reason that the keyring could not be loaded or created.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A key is unreadable or invalid, or could not be generated.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// A CA bundle is invalid.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// The reason that a server rejected a keyring.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("it already has version {0} of the keys, because another rotation is running")]
    Superseded(u64),
    #[error(transparent)]
    Files(#[from] key_files::KeyFilesError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// A leaf certificate of a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LeafInfo {
    /// Its purpose, such as `apiserver`.
    pub name: String,
    /// The CA that signed it.
    pub ca: KeyName,
    /// The end of its validity.
    pub expires: Timestamp,
}

/// The keyring, and the verifiers and leaf certificates that follow it.
pub struct Pki {
    dir: PathBuf,
    /// The clock by which certificates are issued and validated.
    pub clock: SharedClock,
    /// Signs and verifies service account tokens.
    pub tokens: Arc<TokenSigner>,
    /// The CAs of the API's clients.
    pub client_cas: Arc<ClientCas>,
    keyring: Arc<RwLock<Arc<Keyring>>>,
    trust: BTreeMap<KeyName, Arc<TrustBundle>>,
    /// Also serializes installations.
    leaves: Mutex<Vec<(KeyName, Arc<RotatingCert>)>>,
    installed: watch::Sender<()>,
}

impl Pki {
    /// Loads the keyring from `dir`, or creates that of a new cluster. Call [`spare::repair`] first.
    ///
    /// # Errors
    /// Fails if the keys cannot be read or created.
    pub fn open(
        dir: &Path,
        issuers: &[String],
        clock: &SharedClock,
        entropy: SharedEntropy,
    ) -> Result<Arc<Self>, OpenError> {
        let keyring = Keyring::open_or_create(dir, &**clock)?;
        export(&keyring, dir);

        let client_cas = Arc::new(ClientCas::default());
        client_cas.set(client_bundles(&keyring));
        let trust = KeyName::CAS.into_iter().map(|ca| Ok((ca, TrustBundle::from_pem(keyring.trusted_bundle(ca))?)));
        Ok(Arc::new(Self {
            dir: dir.to_owned(),
            clock: clock.clone(),
            tokens: Arc::new(TokenSigner::new(&token_keys(&keyring), issuers, entropy)?),
            client_cas,
            trust: trust.collect::<Result<_, TrustError>>()?,
            keyring: Arc::new(RwLock::new(Arc::new(keyring))),
            leaves: Mutex::default(),
            installed: watch::Sender::new(()),
        }))
    }

    /// Returns the version that is in effect.
    pub fn keyring(&self) -> Arc<Keyring> {
        self.keyring.read().clone()
    }

    /// Returns the keyring's version and its [`key_files`]. A concurrent rotation cannot mix the files of two versions.
    ///
    /// # Errors
    /// Fails if a key file cannot be read.
    pub fn read_key_files(&self) -> Result<(u64, BTreeMap<String, String>), key_files::KeyFilesError> {
        // The file may have been lost since the start, and the other files alone would be imported as version 0.
        self.save_if_missing()?;
        let _installations = self.leaves.lock();
        Ok((self.keyring().version(), key_files::read(&self.dir)?))
    }

    /// Writes the keyring's file and its copies, unless that file exists.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_if_missing(&self) -> Result<(), PkiError> {
        let _installations = self.leaves.lock();
        if !self.dir.join(auth::keyring::KEYRING_FILE).exists() {
            let keyring = self.keyring();
            keyring.save(&self.dir)?;
            export(&keyring, &self.dir);
        }
        Ok(())
    }

    /// Returns a verifier that follows the CA's rotations. `ca` must be one of [`KeyName::CAS`].
    pub fn trust(&self, ca: KeyName) -> Arc<TrustBundle> {
        self.trust[&ca].clone()
    }

    /// Notifies after each new keyring is fully in effect.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.installed.subscribe()
    }

    /// Creates a leaf certificate that is issued again when it nears expiry and at each rotation.
    ///
    /// # Errors
    /// Fails if the first certificate cannot be issued.
    pub fn leaf(
        &self,
        name: &'static str,
        ca: KeyName,
        issue: impl Fn(&auth::ClusterCa, &Keyring, Timestamp) -> Result<CertKeyPair, PkiError> + Send + Sync + 'static,
    ) -> Result<Arc<RotatingCert>, RenewalError> {
        let mut leaves = self.leaves.lock();
        let current = self.keyring.clone();
        let leaf = RotatingCert::new(name, &self.clock, move |now| {
            let keyring = current.read().clone();
            issue(&keyring.ca(ca)?, &keyring, now)
        })?;
        leaves.push((ca, leaf.clone()));
        Ok(leaf)
    }

    fn leaves(&self) -> Vec<LeafInfo> {
        let leaves = self.leaves.lock();
        let describe = |(ca, leaf): &(KeyName, Arc<RotatingCert>)| LeafInfo {
            name: leaf.name().to_owned(),
            ca: *ca,
            expires: leaf.period().not_after,
        };
        leaves.iter().map(describe).collect()
    }

    /// Stores a newer keyring and puts it into effect. Installing the current one again does nothing.
    fn install(&self, keyring: Keyring) -> Result<(), InstallError> {
        let leaves = self.leaves.lock();
        let old = self.keyring();
        if keyring == *old {
            return Ok(());
        }
        if keyring.version() <= old.version() {
            return Err(InstallError::Superseded(old.version()));
        }

        spare::delete(&self.dir)?;
        keyring.save(&self.dir)?;
        export(&keyring, &self.dir);
        for (ca, trust) in &self.trust {
            trust.replace(keyring.trusted_bundle(*ca))?;
        }
        self.client_cas.set(client_bundles(&keyring));
        self.tokens.set_keys(&token_keys(&keyring))?;

        tracing::info!(version = keyring.version(), "installed a new version of the cluster's keys");
        let renews_leaves = keyring.generation() != old.generation();
        *self.keyring.write() = Arc::new(keyring);
        if renews_leaves {
            for (_, leaf) in leaves.iter() {
                leaf.renew();
            }
        }

        self.installed.send_replace(());
        Ok(())
    }
}

/// A failure is not fatal, because a server must start on a full disk. The next start repeats the export.
fn export(keyring: &Keyring, dir: &Path) {
    if let Err(error) = keyring.export(dir).map_err(key_files::KeyFilesError::from).and_then(|()| spare::update(dir)) {
        tracing::warn!(%error, "failed to update the copies of the cluster's keys");
    }
}

fn client_bundles(keyring: &Keyring) -> CaBundles {
    CaBundles {
        trusted: keyring.trusted_bundle(KeyName::Cluster),
        joinable: keyring.joinable_cas(),
        cluster: keyring.bundle(KeyName::Cluster),
        front_proxy: keyring.bundle(KeyName::FrontProxy),
    }
}

fn token_keys(keyring: &Keyring) -> Vec<&str> {
    keyring.slot(KeyName::ServiceAccount).trusted().map(|key| key.private_key.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use component_base::{OsEntropy, SystemClock};

    use super::*;

    #[test]
    fn only_one_of_two_concurrent_rotations_is_installed() {
        let dir = tempfile::tempdir().unwrap();
        let clock: SharedClock = Arc::new(SystemClock);
        let open = || Pki::open(dir.path(), &issuers(&[]), &clock, Arc::new(OsEntropy)).unwrap();
        let pki = open();
        let base = pki.keyring();
        let [first, second] = [(); 2].map(|()| base.stage(&KeyName::CAS, clock.now()).unwrap());

        pki.install(first.clone()).unwrap();
        pki.install(first.clone()).unwrap();
        for rejected in [second, Keyring::clone(&base)] {
            assert!(matches!(pki.install(rejected), Err(InstallError::Superseded(2))));
        }
        assert!(*open().keyring() == first);
    }
}
