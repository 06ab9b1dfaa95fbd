//! Tests of the certificates and the stored format. `translate/tests/local_ca.rs` tests the life cycle.

use k8s_openapi::ByteString;
use rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};

use super::*;
use crate::snapshot::SecretData;

fn now() -> Timestamp {
    "2027-01-01T00:00:00Z".parse().unwrap()
}

fn generate(domains: &[String], now: Timestamp) -> SecretData {
    Ca::generate(domains, now).unwrap()
}

fn issue(ca: &Ca, name: &str, now: Timestamp) -> Result<Leaf, CaError> {
    ca.issue(&[name.to_owned()].into(), now)
}

/// Whether a client that trusts `ca_pem` accepts the certificate.
fn is_accepted(ca_pem: &str, certificate: &Certificate, name: &str) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes()).unwrap()).unwrap();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), net_utils::tls::crypto_provider().into());

    let name = ServerName::try_from(name).unwrap();
    let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now().as_second().unsigned_abs()));
    verifier.build().unwrap().verify_server_cert(&certificate.leaf().unwrap(), &[], &name, &[], time).is_ok()
}

#[test]
fn certificate_is_valid_for_its_name_and_at_most_397_days() {
    let ca = Ca::load(&generate(&[], now()), now()).unwrap();
    let long = vec!["a".repeat(62); 4].join(".");

    for name in ["nas", "shop.example.com", "192.0.2.1", long.as_str()] {
        let leaf = issue(&ca, name, now()).unwrap();

        assert!(is_accepted(&ca.certificate, &leaf.certificate, name), "{name}");
        assert!(!is_accepted(&ca.certificate, &leaf.certificate, "bank.example"));
        assert!(leaf.not_after.duration_since(leaf.not_before).as_hours() <= 397 * 24);
    }
}

#[test]
fn unset_clock_issues_from_the_earliest_plausible_time() {
    let unset = Timestamp::UNIX_EPOCH;
    let ca = Ca::load(&generate(&[], unset), now()).unwrap();

    let leaf = issue(&ca, "nas.lan", unset).unwrap();

    assert!((leaf.not_before..leaf.not_after).contains(&component_base::clock::EARLIEST_PLAUSIBLE_TIME));
    assert!(!leaf.is_due(unset) && leaf.is_due(now()));
}

#[test]
fn name_constraints_bind_the_issuer_and_any_holder_of_the_key() {
    let data = generate(&["home.arpa".to_owned()], now());
    let ca = Ca::load(&data, now()).unwrap();
    let key = rcgen::KeyPair::from_pem(str::from_utf8(&data.0[ca::PRIVATE_KEY].0).unwrap()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&ca.certificate, key).unwrap();

    for (name, is_permitted) in [
        ("home.arpa", true),
        ("nas.home.arpa", true),
        ("myhome.arpa", false),
        ("bank.example", false),
        ("192.0.2.1", false),
    ] {
        let key = rcgen::KeyPair::generate().unwrap();
        let chain = rcgen::CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap().pem();
        let certificate = Certificate::from_pem(chain.as_bytes(), key.serialize_pem().as_bytes()).unwrap();

        assert_eq!(issue(&ca, name, now()).is_ok(), is_permitted, "{name}");
        assert_eq!(is_accepted(&ca.certificate, &certificate, name), is_permitted, "{name}");
    }
}

#[test]
fn stored_sample_loads_until_it_expires() {
    // The Ed25519 key whose seed is all zeros.
    let label = "PRIVATE KEY";
    let key = format!("-----BEGIN {label}-----\nMC4CAQAwBQYDK2VwBCIEI{}\n-----END {label}-----\n", "A".repeat(43));
    let certificate = include_str!("../../samples/local-ca.crt");
    let data = [("ca.crt", format!("{certificate}{key}")), ("ca.key", key)];
    let data = SecretData(data.map(|(name, pem)| (name.to_owned(), ByteString(pem.into_bytes()))).into());

    let ca = Ca::load(&data, now()).unwrap();

    assert_eq!(ca.certificate, certificate, "a key beside the certificate is not exported");
    assert_eq!(ca.constraint_mismatch(&["home.arpa".to_owned()]), None);
    assert!(is_accepted(certificate, &issue(&ca, "nas.home.arpa", now()).unwrap().certificate, "nas.home.arpa"));
    assert!(matches!(Ca::load(&data, Timestamp::MAX), Err(CaError::Expired)));
}
