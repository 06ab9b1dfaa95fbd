//! A throwaway CA and certificate, for the stores under test and for kube-apiserver.

use std::{fs, path::Path};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::error::BenchError;

/// A CA certificate, and a certificate and key signed by it, in PEM.
pub struct Certificates {
    ca: String,
    certificate: String,
    key: String,
}

fn tls_error(error: impl std::fmt::Display) -> BenchError {
    BenchError::Other(format!("failed to set up TLS certificates: {error}"))
}

impl Certificates {
    /// Generates a CA and one certificate that is used by both server and client.
    pub fn new() -> Result<Self, BenchError> {
        let mut params = CertificateParams::new(Vec::new()).map_err(tls_error)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(tls_error)?;
        let ca = params.self_signed(&key).map_err(tls_error)?.pem();
        let issuer = Issuer::new(params, key);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(tls_error)?;
        let params = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).map_err(tls_error)?;
        let certificate = params.signed_by(&key, &issuer).map_err(tls_error)?.pem();
        Ok(Self { ca, certificate, key: key.serialize_pem() })
    }

    /// Writes the files `ca`, `cert` and `key` to `dir`.
    pub fn write(&self, dir: &Path) -> Result<(), BenchError> {
        for (name, text) in [("ca", &self.ca), ("cert", &self.certificate), ("key", &self.key)] {
            let path = dir.join(name);
            fs::write(&path, text).map_err(BenchError::file(&path))?;
        }
        Ok(())
    }

    /// Returns a client configuration for these certificates.
    pub fn client(&self) -> Result<ClientConfig, BenchError> {
        client(&self.ca, &self.certificate, &self.key)
    }
}

/// Builds a mutual TLS client configuration for gRPC from PEM strings.
pub fn client(ca: &str, certificate: &str, key: &str) -> Result<ClientConfig, BenchError> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).map_err(tls_error)?).map_err(tls_error)?;
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(tls_error)?];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(tls_error)?;
    let builder = ClientConfig::builder_with_provider(net_utils::tls::crypto_provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(tls_error)?.with_root_certificates(roots);
    let mut config = builder.with_client_auth_cert(chain, key).map_err(tls_error)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}
