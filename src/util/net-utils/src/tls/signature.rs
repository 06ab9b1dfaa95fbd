//! Handshake signatures of peers with any certificate.
//!
//! webpki rejects X.509 version 1, which `openssl x509 -req` creates before OpenSSL 3.2. A signature needs only the public key.

use rustls::{
    CertificateError, DigitallySignedStruct, Error,
    client::danger::HandshakeSignatureValid,
    crypto::{verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key},
    pki_types::CertificateDer,
};
use x509_parser::x509::{SubjectPublicKeyInfo, X509Version};

use super::PROVIDER;

pub(super) fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &PROVIDER.signature_verification_algorithms;
    verify_tls12_signature(message, certificate, signed, algorithms).or_else(|error| {
        let key = version_1_key(certificate).ok_or(error)?;
        // A TLS 1.2 scheme does not name the curve, so it maps to several algorithms.
        let of_scheme = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let is_valid = of_scheme.flat_map(|(_, candidates)| *candidates).any(|algorithm| {
            algorithm.verify_signature(&key.subject_public_key.data, message, signed.signature()).is_ok()
        });
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    })
}

pub(super) fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &PROVIDER.signature_verification_algorithms;
    verify_tls13_signature(message, certificate, signed, algorithms).or_else(|error| {
        let key = version_1_key(certificate).ok_or(error)?;
        verify_tls13_signature_with_raw_key(message, &key.raw.into(), signed, algorithms)
    })
}

fn version_1_key<'a>(certificate: &'a CertificateDer<'_>) -> Option<SubjectPublicKeyInfo<'a>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    (parsed.version() == X509Version::V1).then_some(parsed.tbs_certificate.subject_pki)
}
