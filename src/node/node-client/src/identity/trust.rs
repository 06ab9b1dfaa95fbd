//! The CAs that the node trusts, and how it follows their rotation.
//!
//! The cluster info announces a new version. The bundles themselves come from `/coracle/v1/trust`, because permission to
//! write a ConfigMap must not be enough to add a CA that kubelets trust.

use std::{sync::Arc, time::Duration};

use component_base::Backoff;
use fs_utils::state_files::{self, FileError};
use kube::Client;
use net_utils::tls::{TrustBundle, TrustError};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde::Deserialize;
use tokio::sync::watch;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{IdentityFiles, JoinError, certificate_pem, key_pair::CertifiedKeyPair};

const REFRESH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// The bundles that a server publishes. Each starts with the CA that signs.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Published {
    version: u64,
    /// Increases whenever all certificates must be renewed.
    pub generation: u64,
    cluster: String,
    kubelet_serving: String,
}

impl Published {
    /// Whether a client certificate is from after the last rotation.
    pub fn is_current_client(&self, certificate: &CertifiedKeyPair) -> bool {
        self.is_current(certificate, &self.cluster)
    }

    /// Whether a serving certificate is from after the last rotation.
    pub fn is_current_serving(&self, certificate: &CertifiedKeyPair) -> bool {
        self.is_current(certificate, &self.kubelet_serving)
    }

    /// The issuer counts too, because the signer may have received the new CA later than this node.
    fn is_current(&self, certificate: &CertifiedKeyPair, bundle: &str) -> bool {
        let is_issuer = |ca: &CertificateDer<'_>| {
            X509Certificate::from_der(ca).is_ok_and(|(_, ca)| ca.subject().as_raw() == certificate.issuer())
        };
        self.generation == 0
            || certificate.generation() >= self.generation && certificates(bundle).first().is_some_and(is_issuer)
    }
}

#[derive(Debug, thiserror::Error)]
enum RefreshError {
    #[error(transparent)]
    Api(#[from] Box<kube::Error>),
    #[error("the server has only version {0}")]
    Stale(u64),
    #[error(transparent)]
    Invalid(#[from] TrustError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// The verifiers of the node's connections.
pub struct Trust {
    /// Verifies API servers, and the clients of the kubelet.
    pub cluster: Arc<TrustBundle>,
    /// Verifies the kubelets of other nodes.
    pub kubelets: Arc<TrustBundle>,
    /// It is the default until a server has responded.
    pub published: watch::Sender<Published>,
}

impl Trust {
    /// Loads the kubelets' CAs. Without the file, they are the cluster's, as in earlier releases.
    pub(super) fn load(files: &IdentityFiles, cluster: &str) -> Result<Self, JoinError> {
        let kubelets = state_files::read(&files.kubelet_ca())?;
        Ok(Self {
            cluster: TrustBundle::from_pem(cluster)?,
            kubelets: TrustBundle::from_pem(kubelets.as_deref().unwrap_or(cluster))?,
            published: watch::Sender::default(),
        })
    }

    /// Fetches the bundles whenever a version is announced. Servers of earlier releases announce none.
    pub(super) async fn follow(&self, client: Client, files: &IdentityFiles, mut announced: watch::Receiver<u64>) {
        while announced.changed().await.is_ok() {
            let mut backoff = REFRESH_BACKOFF;
            loop {
                let version = *announced.borrow_and_update();
                let Err(error) = self.refresh(&client, files, version).await else { break };
                tracing::warn!(%error, version, "failed to update the trusted CAs; retrying");
                backoff.wait().await;
            }
        }
    }

    async fn refresh(&self, client: &Client, files: &IdentityFiles, version: u64) -> Result<(), RefreshError> {
        let request = http::Request::get("/coracle/v1/trust").body(Vec::new()).expect("a valid request");
        let published: Published = client.request(request).await.map_err(Box::new)?;
        if published.version < version {
            return Err(RefreshError::Stale(published.version));
        }

        self.cluster.replace(&published.cluster)?;
        self.kubelets.replace(&published.kubelet_serving)?;
        if state_files::read(&files.kubelet_ca())?.as_ref() != Some(&published.kubelet_serving) {
            state_files::write(&files.kubelet_ca(), published.kubelet_serving.as_bytes())?;
        }
        store_cluster_cas(files, &published.cluster)?;

        self.published.send_replace(published);
        Ok(())
    }
}

/// Parses a PEM bundle, up to its first error.
pub(super) fn certificates(bundle: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(bundle.as_bytes()).map_while(Result::ok).collect()
}

/// Returns the cluster CAs that the node trusts or once trusted. A token or credentials that name one of them belong to
/// the same cluster.
pub(super) fn known_cluster_cas(files: &IdentityFiles) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bundles = [state_files::read(&files.ca())?, state_files::read(&files.former_cas())?];
    Ok(bundles.iter().flatten().flat_map(|bundle| certificates(bundle)).collect())
}

/// Replaces the stored cluster CAs, and records those that are dropped.
pub(super) fn store_cluster_cas(files: &IdentityFiles, bundle: &str) -> Result<(), FileError> {
    let stored = state_files::read(&files.ca())?.unwrap_or_default();
    if stored == bundle {
        return Ok(());
    }

    let current = certificates(bundle);
    let dropped: String =
        certificates(&stored).iter().filter(|ca| !current.contains(ca)).map(|ca| certificate_pem(ca)).collect();
    if !dropped.is_empty() {
        let former = state_files::read(&files.former_cas())?.unwrap_or_default() + &dropped;
        state_files::write(&files.former_cas(), former.as_bytes())?;
    }
    state_files::write(&files.ca(), bundle.as_bytes())
}

/// Stores the CAs of a cluster that the node has not belonged to before.
pub(super) fn reset(files: &IdentityFiles, bundle: &str) -> Result<(), FileError> {
    for (path, text) in [(files.former_cas(), ""), (files.kubelet_ca(), bundle)] {
        if path.exists() {
            state_files::write(&path, text.as_bytes())?;
        }
    }
    state_files::write(&files.ca(), bundle.as_bytes())
}
