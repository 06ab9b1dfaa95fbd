//! The certificate checks of each [`SslMode`].

use std::{io, sync::Arc};

use net_utils::tls::{CertificateCheck, ServerCertificate, TrustBundle, insecure_verifier, server_verifier};
use rustls::{
    CertificateError, ClientConfig,
    client::danger::{ServerCertVerified, ServerCertVerifier},
};

use super::options::SslMode;
use crate::Host;

pub(super) fn config(host: &dyn Host, name: &str, mode: SslMode) -> io::Result<ClientConfig> {
    let mut config = host.tls_config(name)?;
    let verifier = match mode {
        SslMode::Unverified => insecure_verifier(),
        SslMode::VerifyCa => server_verifier(Arc::new(CaVerifier(host.tls_verifier(name)?))),
        SslMode::Disabled | SslMode::VerifyIdentity => return Ok(config),
    };
    config.dangerous().set_certificate_verifier(verifier);
    Ok(config)
}

/// Ignores the name in a certificate from a private CA. The node's CAs issue certificates to anyone, so with them only
/// the name identifies a server.
#[derive(Debug)]
struct CaVerifier(Arc<dyn ServerCertVerifier>);

impl CertificateCheck for CaVerifier {
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        let result = server.verify_with(&*self.0);
        if !is_name_mismatch(&result) {
            return result;
        }

        let public = TrustBundle::from_pem_or_system(&[]).map_err(|error| rustls::Error::General(error.to_string()))?;
        let is_public = is_name_mismatch(&public.check(server));
        if is_public { result } else { Ok(ServerCertVerified::assertion()) }
    }
}

/// Verifiers check the name last, so this implies a valid chain.
fn is_name_mismatch(result: &Result<ServerCertVerified, rustls::Error>) -> bool {
    matches!(
        result,
        Err(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}
