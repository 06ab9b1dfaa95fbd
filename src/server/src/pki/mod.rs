//! This server's copy of the cluster's keyring, and everything that changes with it.
//!
//! Private keys never enter the store, so snapshots and the etcd API do not expose them. `rotation` coordinates a
//! change, `exchange` carries it over peer connections, and `api` has the routes of `coracle certificate`.

mod api;
mod exchange;
mod rotation;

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
use net_utils::tls::TrustBundle;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::{
    api::{CertificateList, KeyInfo, routes},
    rotation::{RotateRequest, Rotation},
};
use crate::{ServerError, certificates::RotatingCert, tls::TlsError};

/// The `iss` claim of service account tokens.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The reason that a server rejected a keyring.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("it already has version {0} of the keys, because another rotation is running")]
    Superseded(u64),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Trust(#[from] net_utils::tls::TrustError),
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
    pub clock: SharedClock,
    pub tokens: Arc<TokenSigner>,
    pub client_cas: Arc<ClientCas>,
    keyring: Arc<RwLock<Arc<Keyring>>>,
    trust: BTreeMap<KeyName, Arc<TrustBundle>>,
    /// Also serializes installations.
    leaves: Mutex<Vec<(KeyName, Arc<RotatingCert>)>>,
    installed: watch::Sender<()>,
}

impl Pki {
    /// Loads the keyring from `dir`, or creates that of a new cluster.
    ///
    /// # Errors
    /// Fails if the keys cannot be read or created.
    pub fn open(dir: &Path, clock: &SharedClock, entropy: SharedEntropy) -> Result<Arc<Self>, ServerError> {
        let keyring = Keyring::open_or_create(dir, &**clock)?;
        export(&keyring, dir);

        let client_cas = Arc::new(ClientCas::default());
        client_cas.set(client_bundles(&keyring));
        let trust = KeyName::CAS.into_iter().map(|ca| Ok((ca, TrustBundle::from_pem(keyring.trusted_bundle(ca))?)));
        Ok(Arc::new(Self {
            dir: dir.to_owned(),
            clock: clock.clone(),
            tokens: Arc::new(TokenSigner::new(&token_keys(&keyring), ISSUER, entropy)?),
            client_cas,
            trust: trust.collect::<Result<_, TlsError>>()?,
            keyring: Arc::new(RwLock::new(Arc::new(keyring))),
            leaves: Mutex::default(),
            installed: watch::Sender::new(()),
        }))
    }

    pub fn keyring(&self) -> Arc<Keyring> {
        self.keyring.read().clone()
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
    ) -> Result<Arc<RotatingCert>, ServerError> {
        let (mut leaves, current) = (self.leaves.lock(), self.keyring.clone());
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
        let (leaves, old) = (self.leaves.lock(), self.keyring());
        if keyring == *old {
            return Ok(());
        }
        if keyring.version() <= old.version() {
            return Err(InstallError::Superseded(old.version()));
        }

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
        leaves.iter().filter(|_| renews_leaves).for_each(|(_, leaf)| leaf.renew());
        self.installed.send_replace(());
        Ok(())
    }
}

/// A failure is not fatal, because a server must start on a full disk. The next start repeats the export.
fn export(keyring: &Keyring, dir: &Path) {
    if let Err(error) = keyring.export(dir) {
        tracing::warn!(%error, "failed to update the PEM copies of the cluster's keys");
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
        let (dir, clock): (_, SharedClock) = (tempfile::tempdir().unwrap(), Arc::new(SystemClock));
        let open = || Pki::open(dir.path(), &clock, Arc::new(OsEntropy)).unwrap();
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
