//! The CA's key pair, its stored format and the certificates that it signs.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use component_base::clock::EARLIEST_PLAUSIBLE_TIME;
use ingress_config::Certificate;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use sha2::{Digest, Sha256};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use super::{Leaf, NAME, SECRET_NAMESPACE};
use crate::{snapshot::SecretData, translate::extract_certificates};

/// The start of the common name. A hash of the key follows, so that clients can trust several clusters.
pub const NAME_PREFIX: &str = "Coracle local CA";
pub const CERTIFICATE_KEY: &str = "ca.crt";
pub const PRIVATE_KEY: &str = "ca.key";

const DAY_SECONDS: u64 = 24 * 3600;
const CA_VALIDITY_DAYS: u64 = 20 * 365;
/// Together with the backdating, this stays below the 398 days that browsers accept.
const LEAF_VALIDITY_DAYS: u64 = 365;
/// Covers clients whose clocks are behind the leader's.
const LEAF_BACKDATE_DAYS: u64 = 30;
/// In the year 8307. X.509 cannot express a year after 9999.
const MAX_START_SECONDS: u64 = 200_000_000_000;
/// RFC 5280's limit.
const MAX_COMMON_NAME_BYTES: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error(
        "Secret {SECRET_NAMESPACE}/{NAME} has no valid CA certificate and key; restore it, or delete it to create a new CA"
    )]
    Damaged,
    #[error("the local CA has expired; check the clock, or delete Secret {SECRET_NAMESPACE}/{NAME} to create a new CA")]
    Expired,
    #[error(
        "the host is outside the CA's name constraints; delete Secret {SECRET_NAMESPACE}/{NAME} to create a new CA"
    )]
    Constrained,
    #[error("failed to sign a certificate: {0}")]
    Sign(#[from] rcgen::Error),
}

pub struct Ca {
    /// In PEM, without anything else that the Secret's value may contain.
    pub certificate: String,
    pub subject: String,
    /// The permitted subtrees of the name constraints. Without any, all names are permitted.
    domains: Vec<String>,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// Returns the data of a new CA's Secret.
    pub fn generate(domains: &[String], now: Timestamp) -> Result<SecretData, CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let suffix = hex::encode(&Sha256::digest(key.public_key_raw())[..4]);

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("{NAME_PREFIX} {suffix}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        set_validity(&mut params, now, CA_VALIDITY_DAYS);
        // The clock may be far ahead now, and be corrected later.
        params.not_before = date_time_ymd(2020, 1, 1);

        // DNS constraints do not apply to IPs, so those are excluded.
        let all_ips = [CidrSubnet::from_v4_prefix([0; 4], 0), CidrSubnet::from_v6_prefix([0; 16], 0)];
        params.name_constraints = (!domains.is_empty()).then(|| NameConstraints {
            permitted_subtrees: domains.iter().cloned().map(GeneralSubtree::DnsName).collect(),
            excluded_subtrees: all_ips.map(GeneralSubtree::IpAddress).into(),
        });

        let data = [(CERTIFICATE_KEY, params.self_signed(&key)?.pem()), (PRIVATE_KEY, key.serialize_pem())];
        Ok(SecretData(data.map(|(name, pem)| (name.to_owned(), ByteString(pem.into_bytes()))).into()))
    }

    pub fn load(data: &SecretData, now: Timestamp) -> Result<Self, CaError> {
        let (ca, not_after) = Self::parse(data).ok_or(CaError::Damaged)?;
        if now.as_second() > not_after { Err(CaError::Expired) } else { Ok(ca) }
    }

    /// Also returns the expiry in Unix time.
    fn parse(data: &SecretData) -> Option<(Self, i64)> {
        let read = |key: &str| str::from_utf8(&data.0.get(key)?.0).ok();
        let pem = read(CERTIFICATE_KEY)?;
        let key = read(PRIVATE_KEY)?;
        // This checks that the key belongs to the certificate.
        let der = Certificate::from_pem(pem.as_bytes(), key.as_bytes()).ok()?.leaf()?;
        let (_, parsed) = parse_x509_certificate(&der).ok().filter(|(_, parsed)| parsed.is_ca())?;

        let constraints = parsed.name_constraints().ok()?;
        let subtrees = constraints.iter().flat_map(|extension| extension.value.permitted_subtrees.iter().flatten());
        let domains = subtrees.filter_map(|subtree| match subtree.base {
            GeneralName::DNSName(domain) => Some(domain.to_owned()),
            _ => None,
        });
        let domains: Vec<String> = domains.collect();

        let ca = Self {
            certificate: extract_certificates(pem.as_bytes())?,
            subject: parsed.subject().to_string(),
            domains,
            issuer: Issuer::from_ca_cert_der(&der, KeyPair::from_pem(key).ok()?).ok()?,
        };
        Some((ca, parsed.validity().not_after.timestamp()))
    }

    /// Issues a serving certificate with a new key.
    pub fn issue(&self, names: &BTreeSet<String>, now: Timestamp) -> Result<Leaf, CaError> {
        if !permits(&self.domains, names) {
            return Err(CaError::Constrained);
        }

        let mut params = CertificateParams::new(Vec::from_iter(names.iter().cloned()))?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Coracle");
        if let Some(name) = names.first().filter(|name| name.len() <= MAX_COMMON_NAME_BYTES) {
            params.distinguished_name.push(DnType::CommonName, name.as_str());
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, LEAF_VALIDITY_DAYS);

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let chain = params.signed_by(&key, &self.issuer)?.pem();
        let certificate = Certificate::from_pem(chain.as_bytes(), key.serialize_pem().as_bytes()).ok();
        certificate.as_ref().and_then(Leaf::of).ok_or(CaError::Damaged)
    }

    /// Describes how the name constraints differ from `--local-ca-domains`.
    pub fn constraint_mismatch(&self, domains: &[String]) -> Option<String> {
        if BTreeSet::from_iter(domains) == BTreeSet::from_iter(&self.domains) {
            return None;
        }

        let scope = if self.domains.is_empty() { "all hosts".to_owned() } else { self.domains.join(", ") };
        Some(format!(
            "the local CA is valid for {scope}, which differs from --local-ca-domains; delete Secret \
             {SECRET_NAMESPACE}/{NAME} to create a new CA, which clients must trust again"
        ))
    }
}

/// Whether each name is one of the domains or below one. An empty list permits everything, and any other no IP.
pub fn permits(domains: &[String], names: &BTreeSet<String>) -> bool {
    let is_within = |name: &str, domain: &str| {
        name.strip_suffix(domain).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
    };
    domains.is_empty()
        || names
            .iter()
            .all(|name| name.parse::<IpAddr>().is_err() && domains.iter().any(|domain| is_within(name, domain)))
}

/// A period that started from an unset clock would have ended long ago for every client.
fn set_validity(params: &mut CertificateParams, now: Timestamp, days: u64) {
    let seconds = now.max(EARLIEST_PLAUSIBLE_TIME).as_second().unsigned_abs().min(MAX_START_SECONDS);
    let start = date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    params.not_before = start - Duration::from_secs(LEAF_BACKDATE_DAYS * DAY_SECONDS);
    params.not_after = start + Duration::from_secs(days * DAY_SECONDS);
}
