//! The certificates of a virtual host.

use std::sync::Arc;

use ingress_config::{Certificate, InvalidCertificate};
use rustls::{
    client::verify_server_name,
    pki_types::ServerName,
    server::{ClientHello, ParsedCertificate},
    sign::CertifiedKey,
};

/// One or more certificates, in order of preference.
#[derive(Clone)]
pub struct Certificates(Vec<Arc<CertifiedKey>>);

impl Certificates {
    pub fn load(certificates: &[Certificate]) -> Result<Option<Self>, InvalidCertificate> {
        let keys = certificates.iter().map(|certificate| certificate.certified_key().map(Arc::new));
        let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
        Ok((!keys.is_empty()).then_some(Self(keys)))
    }

    /// Selects among the certificates whose key type the client supports, and prefers one that is valid for the server name.
    pub fn select(&self, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let supported = || self.0.iter().filter(|one| one.key.choose_scheme(hello.signature_schemes()).is_some());
        let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
        let valid = name.and_then(|name| supported().find(|one| is_valid_for(one, &name)));
        valid.or_else(|| supported().next()).cloned()
    }
}

impl PartialEq for Certificates {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().map(|one| &one.cert).eq(other.0.iter().map(|one| &one.cert))
    }
}

fn is_valid_for(certified: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let leaf = certified.end_entity_cert().and_then(ParsedCertificate::try_from);
    leaf.and_then(|leaf| verify_server_name(&leaf, name)).is_ok()
}
