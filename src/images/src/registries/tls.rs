//! The TLS settings of a registry.

use std::{
    io,
    path::{Path, PathBuf},
};

use net_utils::tls::{TrustBundle, TrustError, client_config, insecure_verifier};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::ImageError;

/// PEM files, which are read for each pull so that they can be rotated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// CA certificates to trust in addition to the host's.
    pub ca_files: Vec<PathBuf>,
    /// The certificate chain and its key.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
    pub skip_verify: bool,
}

impl Tls {
    /// Reads the files.
    pub fn client_config(&self) -> Result<ClientConfig, ImageError> {
        let builder = if self.skip_verify {
            client_config(insecure_verifier())
        } else {
            TrustBundle::system_and(self.extra_cas()?.as_bytes()).expect("every file has been parsed").client_config()
        };
        let Some((certificate, key)) = &self.client_certificate else { return Ok(builder.with_no_client_auth()) };

        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
        let chain = chain.map_err(|error| invalid(certificate, error))?;
        let key = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(|error| invalid(key, error))?;
        builder.with_client_auth_cert(chain, key).map_err(|error| invalid(certificate, error))
    }

    fn extra_cas(&self) -> Result<String, ImageError> {
        let mut extra = String::new();
        for path in &self.ca_files {
            let pem = read(path)?;
            match TrustBundle::from_pem(&pem) {
                Ok(_) => extra.extend([pem.as_str(), "\n"]),
                // A placeholder must not prevent pulls from registries that need no additional CA.
                Err(TrustError::Empty) => tracing::warn!(path = %path.display(), "CA file has no PEM certificate"),
                Err(error) => return Err(invalid(path, error)),
            }
        }
        Ok(extra)
    }
}

fn read(path: &Path) -> Result<String, ImageError> {
    fs_utils::text::read(path).map_err(ImageError::io("read", path))
}

fn invalid(path: &Path, error: impl std::error::Error + Send + Sync + 'static) -> ImageError {
    ImageError::io("load", path)(io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_ca_file_is_skipped() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        assert!(Tls { ca_files: vec![file.path().to_owned()], ..Tls::default() }.client_config().is_ok());
    }

    #[test]
    fn missing_or_invalid_file_is_named() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(dir.path().join("invalid.pem"), "-----BEGIN CERTIFICATE-----\n").expect("write succeeds");

        for name in ["invalid.pem", "missing.pem"] {
            let path = dir.path().join(name);
            let ca = Tls { ca_files: vec![path.clone()], ..Tls::default() };
            let client = Tls { client_certificate: Some((path.clone(), path)), ..Tls::default() };
            for tls in [ca, client] {
                let error = tls.client_config().expect_err("must be rejected");
                assert!(error.to_string().contains(name), "{error}");
            }
        }
    }
}
