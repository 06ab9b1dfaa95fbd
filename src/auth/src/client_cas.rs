//! The CAs that the API server trusts for its clients.

use std::sync::Arc;

use parking_lot::RwLock;
use x509_parser::pem::Pem;

use crate::{authn::ClientCertificate, credential_cache::CredentialCache};

/// The PEM bundles that a rotation changes.
#[derive(Debug, Clone, Default)]
pub struct CaBundles {
    /// The CAs whose client certificates authenticate.
    pub trusted: String,
    /// The CAs that a join token may name.
    pub joinable: String,
    /// The client CAs that are published to aggregated API servers.
    pub cluster: String,
    /// The front proxy's CAs, which are published with them.
    pub front_proxy: String,
}

/// The current [`CaBundles`]. The default trusts no certificate.
pub struct ClientCas(RwLock<Arc<Current>>);

pub(crate) struct Current {
    bundles: CaBundles,
    /// DER certificates.
    pub trusted: Vec<Vec<u8>>,
    pub joinable: Vec<Vec<u8>>,
    /// It is dropped together with the CAs that verified its entries.
    pub verified: CredentialCache<ClientCertificate>,
}

impl Default for ClientCas {
    fn default() -> Self {
        Self(RwLock::new(Current::new(CaBundles::default())))
    }
}

impl ClientCas {
    /// Replaces the bundles, also for requests on established connections.
    pub fn set(&self, bundles: CaBundles) {
        *self.0.write() = Current::new(bundles);
    }

    /// Returns the bundles.
    pub fn bundles(&self) -> CaBundles {
        self.0.read().bundles.clone()
    }

    pub(crate) fn current(&self) -> Arc<Current> {
        self.0.read().clone()
    }
}

impl Current {
    fn new(bundles: CaBundles) -> Arc<Self> {
        let decode =
            |pem: &str| Pem::iter_from_buffer(pem.as_bytes()).map_while(Result::ok).map(|pem| pem.contents).collect();
        let (trusted, joinable) = (decode(&bundles.trusted), decode(&bundles.joinable));
        Arc::new(Self { bundles, trusted, joinable, verified: CredentialCache::new() })
    }
}
