//! Certificates with an arbitrary subject. rcgen keeps one attribute of each type, so it cannot express several groups.

use rcgen::{Certificate, KeyPair, SigningKey};
use x509_parser::{
    prelude::{FromDer, X509Certificate},
    x509::X509Name,
};

use super::PkiError;

const BIT_STRING: u8 = 0x03;
const OBJECT_IDENTIFIER: u8 = 0x06;
const UTF8_STRING: u8 = 0x0c;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// The OIDs 2.5.4.3 and 2.5.4.10.
const COMMON_NAME: [u8; 3] = [0x55, 4, 3];
const ORGANIZATION: [u8; 3] = [0x55, 4, 10];

/// Encodes the subject of a Kubernetes user as DER.
pub(super) fn encode(user: &str, groups: &[&str]) -> Vec<u8> {
    let attribute = |oid: &[u8], text: &str| {
        der(SET, &der(SEQUENCE, &[der(OBJECT_IDENTIFIER, oid), der(UTF8_STRING, text.as_bytes())].concat()))
    };
    let groups = groups.iter().flat_map(|group| attribute(&ORGANIZATION, group));
    der(SEQUENCE, &groups.chain(attribute(&COMMON_NAME, user)).collect::<Vec<_>>())
}

/// Rejects a subject from which the approver and the verifiers could read different users or groups.
pub(super) fn check_unambiguous(subject: &X509Name<'_>) -> Result<(), PkiError> {
    if subject.iter_common_name().count() > 1 {
        return Err(PkiError::Request("the subject has more than one common name".to_owned()));
    }
    if subject.iter_common_name().chain(subject.iter_organization()).any(|attribute| attribute.as_str().is_err()) {
        return Err(PkiError::Request("the common name and organizations must be UTF-8 strings".to_owned()));
    }
    Ok(())
}

/// Replaces the subject of `template`, signs it again with `issuer_key`, and returns the certificate as DER.
pub(super) fn replace(template: &Certificate, subject: &[u8], issuer_key: &KeyPair) -> Result<Vec<u8>, PkiError> {
    let (_, parsed) = X509Certificate::from_der(template.der()).map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
    let (old_tbs, old_subject) = (parsed.tbs_certificate.as_ref(), parsed.subject().as_raw());
    let fields = contents(old_tbs);
    let (before, rest) = fields.split_at(old_subject.as_ptr().addr() - fields.as_ptr().addr());
    let tbs = der(SEQUENCE, &[before, subject, &rest[old_subject.len()..]].concat());

    let old_signature = der(BIT_STRING, &[&[0], &*parsed.signature_value.data].concat());
    let outer = contents(template.der());
    let algorithm = &outer[old_tbs.len()..outer.len() - old_signature.len()];
    let signature = der(BIT_STRING, &[vec![0], issuer_key.sign(&tbs)?].concat());
    Ok(der(SEQUENCE, &[&tbs, algorithm, &signature].concat()))
}

/// Encodes one DER value.
fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = contents.len().to_be_bytes();
    let digits = &length[contents.len().leading_zeros() as usize / 8..];
    match u8::try_from(contents.len()) {
        Ok(short @ ..0x80) => [&[tag, short], contents].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8], digits, contents].concat(),
    }
}

/// Strips the tag and length from a value that rcgen has encoded.
fn contents(value: &[u8]) -> &[u8] {
    let length_bytes = if value[1] < 0x80 { 0 } else { usize::from(value[1] & 0x7f) };
    &value[2 + length_bytes..]
}

#[cfg(test)]
mod tests {
    use rcgen::CertificateParams;

    use super::*;

    #[test]
    fn subjects_of_every_length_survive_with_a_valid_signature() {
        let key = KeyPair::generate().unwrap();
        let template = CertificateParams::new(["a.test".to_owned()]).unwrap().self_signed(&key).unwrap();

        for length in (0..300).chain([70_000]) {
            let long = "g".repeat(length);
            let certificate = replace(&template, &encode("eve", &["dev", &long]), &key).unwrap();
            let (rest, parsed) = X509Certificate::from_der(&certificate).unwrap();

            let groups: Vec<_> = parsed.subject().iter_organization().map(|group| group.as_str().unwrap()).collect();
            assert_eq!((groups, rest.len()), (vec!["dev", long.as_str()], 0));
            parsed.verify_signature(None).unwrap();
            assert!(parsed.subject_alternative_name().unwrap().is_some());
        }
    }

    #[test]
    fn ambiguous_subjects_are_rejected() {
        let check = |subject: &[u8]| check_unambiguous(&X509Name::from_der(subject).unwrap().1).is_ok();
        let plain = encode("eve", &["dev"]);
        assert!(check(&plain));
        assert!(!check(&der(SEQUENCE, &[contents(&plain), contents(&encode("adam", &[]))].concat())));

        let bmp_string = 0x1e;
        let other_encoding: Vec<_> = encode("eve", &["\0a"])
            .into_iter()
            .map(|byte| if byte == UTF8_STRING { bmp_string } else { byte })
            .collect();
        assert!(!check(&other_encoding));
    }
}
