//! Restores damaged identity files from their copies. That needs neither a token nor a server, and so gives nobody else
//! a way to obtain the node's certificate.

use fs_utils::mirror::repair;
use net_utils::tls::TrustBundle;
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use serde::de::DeserializeOwned;

use super::{ClusterInfo, Identity, IdentityFiles, key_pair::CertifiedKeyPair};
use crate::DataDir;

impl Identity {
    /// Repairs the identity files of a data directory. [`Self::open`] does so too, so only earlier readers need this.
    pub fn repair(data_dir: &DataDir) {
        let files = IdentityFiles::of(data_dir.path());
        for path in [files.client(), files.serving()] {
            repair(&path, is_key_pair);
        }
        for path in [files.ca(), files.kubelet_ca()] {
            repair(&path, |text| TrustBundle::from_pem(text).is_ok());
        }
        for path in [files.servers(), files.host()] {
            repair(&path, is_json::<serde_json::Map<String, serde_json::Value>>);
        }

        let subject = || CertifiedKeyPair::read(&files.client()).ok()??.node_name();
        repair(&files.name(), |text| subject().map_or(!text.trim().is_empty(), |name| name == text.trim()));
        repair(&files.cluster_info(), is_json::<ClusterInfo>);
        repair(&files.former_cas(), |_| true);
    }
}

fn is_key_pair(pem: &str) -> bool {
    CertifiedKeyPair::parse(pem.to_owned()).is_ok() && PrivateKeyDer::from_pem_slice(pem.as_bytes()).is_ok()
}

fn is_json<T: DeserializeOwned>(text: &str) -> bool {
    serde_json::from_str::<T>(text).is_ok()
}
