//! Verifies detached signatures, as cosign and `openssl dgst -sign` create them, with a set of trusted public keys.
//!
//! | Key | Signature |
//! |---|---|
//! | ECDSA P-256 | ASN.1, over SHA-256 |
//! | ECDSA P-384 | ASN.1, over SHA-256 or SHA-384 |
//! | RSA, 2048 to 8192 bits | PKCS #1 v1.5, over SHA-256 |
//! | Ed25519 | Pure Ed25519, not Ed25519ph |

#![forbid(unsafe_code)]

mod private_key;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    fs::File,
    io::{self, Read},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use ring::signature::{self as algorithms, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::{
    num_bigint::BigUint,
    oid_registry::{OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_SIG_ED25519},
    prelude::FromDer,
    public_key,
    x509::SubjectPublicKeyInfo,
};

pub use self::private_key::{PrivateKey, SigningError};

const PEM_LABEL: &str = "PUBLIC KEY";
const MAX_FILE_BYTES: u64 = 1 << 20;
const RSA_BITS: RangeInclusive<u64> = 2048..=8192;
/// The first byte of an uncompressed point (SEC 1), the only form that ring accepts.
const UNCOMPRESSED: u8 = 4;

/// A non-empty set of trusted public keys. Clones share the keys.
#[derive(Clone)]
pub struct PublicKeys(Arc<[PublicKey]>);

/// Why public keys could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// A key file is unreadable or has invalid content.
    #[error("failed to read public key {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<KeyError>,
    },
    /// Reading failed, or the content is not UTF-8.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file exceeds the size limit.
    #[error("the file is larger than 1 MiB")]
    TooLarge,
    /// The PEM framing or its Base64 is invalid.
    #[error("invalid PEM")]
    Pem(#[from] pem::PemError),
    /// The input has no PEM block.
    #[error("found no PEM block labelled PUBLIC KEY")]
    Empty,
    /// A block has another label, for example that of a private key or a certificate.
    #[error("expected a PEM block labelled PUBLIC KEY, found {0}")]
    Label(String),
    /// A block is not a DER SubjectPublicKeyInfo.
    #[error("the PEM block does not contain a valid public key")]
    Malformed,
    /// The algorithm, curve or key size is not supported.
    #[error("unsupported key type; use ECDSA P-256 or P-384, RSA with 2048 to 8192 bits, or Ed25519")]
    Unsupported,
}

impl PublicKeys {
    /// Parses one or more PEM `PUBLIC KEY` blocks. Text between the blocks is ignored, and any other block is an error.
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        Ok(Self(parse(text)?.into()))
    }

    /// Reads PEM files, each of which must contain at least one key. An empty list is an error.
    pub fn read(paths: &[PathBuf]) -> Result<Self, KeyError> {
        let mut keys = Vec::new();
        for path in paths {
            keys.extend(read_file(path).map_err(|error| KeyError::File { path: path.clone(), source: error.into() })?);
        }
        if keys.is_empty() { Err(KeyError::Empty) } else { Ok(Self(keys.into())) }
    }

    /// Whether `signature`, in binary form, is a signature of `message` by any of the keys.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        self.0.iter().any(|key| key.verify(message, signature))
    }

    /// Encodes the keys in the form that [`PublicKeys::from_pem`] accepts.
    pub fn to_pem(&self) -> String {
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        self.0.iter().map(|key| pem::encode_config(&pem::Pem::new(PEM_LABEL, key.der.clone()), config)).collect()
    }
}

impl fmt::Debug for PublicKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.0.iter().map(|key| key.kind)).finish()
    }
}

struct PublicKey {
    kind: KeyKind,
    /// The `subjectPublicKey` field, which is the form that ring takes.
    bits: Vec<u8>,
    /// The whole SubjectPublicKeyInfo.
    der: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum KeyKind {
    P256,
    P384,
    Rsa,
    Ed25519,
}

impl PublicKey {
    fn from_der(der: &[u8]) -> Result<Self, KeyError> {
        let Ok(([], info)) = SubjectPublicKeyInfo::from_der(der) else {
            return Err(KeyError::Malformed);
        };
        let kind = KeyKind::of(&info).ok_or(KeyError::Unsupported)?;
        Ok(Self { kind, bits: info.subject_public_key.data.to_vec(), der: der.to_vec() })
    }

    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let verify = |algorithm: &'static dyn VerificationAlgorithm| {
            UnparsedPublicKey::new(algorithm, &self.bits).verify(message, signature).is_ok()
        };
        match self.kind {
            KeyKind::P256 => verify(&algorithms::ECDSA_P256_SHA256_ASN1),
            // A signature does not name its hash, and signers differ in which they use with this curve.
            KeyKind::P384 => verify(&algorithms::ECDSA_P384_SHA384_ASN1) || verify(&algorithms::ECDSA_P384_SHA256_ASN1),
            KeyKind::Rsa => verify(&algorithms::RSA_PKCS1_2048_8192_SHA256),
            KeyKind::Ed25519 => verify(&algorithms::ED25519),
        }
    }
}

impl KeyKind {
    fn of(info: &SubjectPublicKeyInfo<'_>) -> Option<Self> {
        let algorithm = &info.algorithm.algorithm;
        let bits = &*info.subject_public_key.data;

        if *algorithm == OID_SIG_ED25519 {
            return (bits.len() == 32).then_some(Self::Ed25519);
        }
        if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
            let curve = info.algorithm.parameters.as_ref()?.as_oid().ok()?;
            return match bits.strip_prefix(&[UNCOMPRESSED])?.len() {
                64 if curve == OID_EC_P256 => Some(Self::P256),
                96 if curve == OID_NIST_EC_P384 => Some(Self::P384),
                _ => None,
            };
        }

        let public_key::PublicKey::RSA(key) = info.parsed().ok()? else { return None };
        RSA_BITS.contains(&BigUint::from_bytes_be(key.modulus).bits()).then_some(Self::Rsa)
    }
}

fn parse(text: &str) -> Result<Vec<PublicKey>, KeyError> {
    let blocks = pem::parse_many(text)?;
    if blocks.is_empty() {
        return Err(KeyError::Empty);
    }

    let parse_block = |block: &pem::Pem| match block.tag() {
        PEM_LABEL => PublicKey::from_der(block.contents()),
        other => Err(KeyError::Label(other.to_owned())),
    };
    blocks.iter().map(parse_block).collect()
}

fn read_file(path: &Path) -> Result<Vec<PublicKey>, KeyError> {
    let mut text = String::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(KeyError::TooLarge);
    }
    parse(&text)
}
