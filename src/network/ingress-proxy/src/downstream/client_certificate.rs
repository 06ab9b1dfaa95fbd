//! Validates client certificates, and describes them to backends in ingress-nginx's `ssl-client-*` headers.

use std::{io, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue};
use ingress_config::{ClientValidation, ClientValidationMode, InvalidCertificate};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rustls::{
    CertificateError, Error,
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use sha2::{Digest, Sha256};

use super::{client_verifier::ClientVerifier, distinguished_name};

const HEADER_PREFIX: &[u8] = b"ssl-client-";
const VERIFY: HeaderName = HeaderName::from_static("ssl-client-verify");
const SUBJECT: HeaderName = HeaderName::from_static("ssl-client-subject-dn");
const ISSUER: HeaderName = HeaderName::from_static("ssl-client-issuer-dn");
const CERTIFICATE: HeaderName = HeaderName::from_static("ssl-client-cert");

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');
/// These make 64 characters of base64.
const PEM_LINE_BYTES: usize = 48;

/// The client validation of a virtual host.
pub struct ClientValidator {
    /// Rejects invalid certificates in every mode.
    verifier: Arc<dyn ClientCertVerifier>,
    mode: ClientValidationMode,
    /// A hash of the CAs, the revocation lists, the mode and the depth.
    settings: [u8; 32],
    pub forwards_certificate: bool,
}

/// The outcome of a connection's client validation. The client may have sent no certificate, or an invalid one.
pub struct ClientCertificate {
    settings: [u8; 32],
    verify: HeaderValue,
    subject: Option<HeaderValue>,
    issuer: Option<HeaderValue>,
    escaped_pem: Option<HeaderValue>,
}

impl ClientValidator {
    pub fn new(config: &ClientValidation) -> Result<Self, InvalidCertificate> {
        let settings = Sha256::new()
            .chain_update(Sha256::digest(&config.ca_bundle))
            .chain_update(Sha256::digest(&config.crls))
            .chain_update([config.mode as u8])
            .chain_update(config.max_depth.map_or(u64::MAX, u64::from).to_be_bytes());
        Ok(Self {
            verifier: Arc::new(ClientVerifier::new(config)?),
            mode: config.mode,
            settings: settings.finalize().into(),
            forwards_certificate: config.forwards_certificate,
        })
    }

    /// Whether the outcome is from a validator with the same settings.
    pub fn has_checked(&self, certificate: &ClientCertificate) -> bool {
        self.settings == certificate.settings
    }

    pub(super) fn handshake_verifier(&self) -> Arc<dyn ClientCertVerifier> {
        match self.mode {
            ClientValidationMode::Required | ClientValidationMode::Optional => self.verifier.clone(),
            ClientValidationMode::InsecureFallback => net_utils::tls::insecure_client_verifier(),
        }
    }

    /// Describes the chain of a handshake that [`Self::handshake_verifier`] has accepted.
    pub(super) fn outcome(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> io::Result<ClientCertificate> {
        let verify = match chain {
            [] => "NONE",
            [leaf, intermediates @ ..] if self.mode == ClientValidationMode::InsecureFallback => {
                self.verifier.verify_client_cert(leaf, intermediates, now).map_or_else(failure, |_| "SUCCESS")
            }
            _ => "SUCCESS",
        };

        let leaf = chain.first();
        let parsed = leaf.and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok()).map(|(_, parsed)| parsed);
        let header = |text: Option<String>| {
            text.map(|text| HeaderValue::try_from(text.into_bytes())).transpose().map_err(io::Error::other)
        };
        Ok(ClientCertificate {
            settings: self.settings,
            verify: HeaderValue::from_static(verify),
            subject: header(parsed.as_ref().map(|parsed| distinguished_name::format(parsed.subject())))?,
            issuer: header(parsed.as_ref().map(|parsed| distinguished_name::format(parsed.issuer())))?,
            escaped_pem: header(leaf.map(|leaf| escaped_pem(leaf)))?,
        })
    }
}

impl ClientCertificate {
    pub fn add_headers(&self, headers: &mut HeaderMap, forwards_certificate: bool) {
        headers.insert(VERIFY, self.verify.clone());
        let escaped_pem = self.escaped_pem.as_ref().filter(|_| forwards_certificate);
        for (name, value) in
            [(SUBJECT, self.subject.as_ref()), (ISSUER, self.issuer.as_ref()), (CERTIFICATE, escaped_pem)]
        {
            if let Some(value) = value {
                headers.insert(name, value.clone());
            }
        }
    }

    /// Removes all `ssl-client-*` headers.
    pub fn remove_headers(headers: &mut HeaderMap) {
        let names: Vec<_> = headers.keys().filter(|name| is_client_header(name)).cloned().collect();
        for name in names {
            headers.remove(name);
        }
    }
}

/// CGI and the frameworks that follow it do not distinguish `-` from other punctuation.
fn is_client_header(name: &HeaderName) -> bool {
    let name = name.as_str().bytes().map(|byte| if byte.is_ascii_alphanumeric() { byte } else { b'-' });
    name.take(HEADER_PREFIX.len()).eq(HEADER_PREFIX.iter().copied())
}

/// The reasons are OpenSSL's, as nginx reports them.
fn failure(error: Error) -> &'static str {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext, Revoked, UnknownIssuer};
    match error {
        Error::InvalidCertificate(Expired | ExpiredContext { .. }) => "FAILED:certificate has expired",
        Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => "FAILED:certificate is not yet valid",
        Error::InvalidCertificate(Revoked) => "FAILED:certificate revoked",
        Error::InvalidCertificate(UnknownIssuer) => "FAILED:unable to verify the first certificate",
        _ => "FAILED:certificate rejected",
    }
}

fn escaped_pem(der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(PEM_LINE_BYTES).map(|line| BASE64_STANDARD.encode(line)).collect();
    let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
    percent_encode(pem.as_bytes(), ESCAPED).to_string()
}
