//! Requires that images carry a cosign signature by a trusted key.
//!
//! A pull or import collects the signatures of the image's manifest and of the indexes above it, and fails before it reads a
//! layer unless one is valid. The signatures are stored in the image's record, and are verified again for every container and
//! image volume. That needs no registry, and it covers images that were stored under other keys or under none.
//!
//! A signature covers a digest and not a name, as in `cosign verify`. Certificates and transparency log entries are ignored.

mod formats;
#[cfg(test)]
mod fuzz;
#[cfg(target_os = "linux")]
mod store;
#[cfg(test)]
pub(crate) mod testing;

use oci::Digest;
use signature::PublicKeys;

pub use self::formats::Signature;
pub(crate) use self::formats::{BLOB_BYTES_MAX, may_be_signature, signature_layers};
use crate::ImageError;

/// The number of signature layers that one pull or import reads.
pub(crate) const LAYERS_MAX: usize = 64;

/// The reason why an image does not satisfy the node's keys. Users see the message in Pod events.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum SignatureError {
    // The variants are ordered from the least to the most specific.
    /// No signature was found.
    #[error("is unsigned; sign it with `cosign sign --key`")]
    Unsigned,
    /// There are signatures, and none verifies with the node's keys.
    #[error("is signed, but not by a trusted key; see the node's --image-signature-key-file")]
    Untrusted,
    /// A trusted signature is attached to the image, but was made for other content.
    #[error("was altered: its signature is for {signed}, and not for {actual}")]
    OtherDigest {
        /// The digest in the signed payload.
        signed: Box<Digest>,
        /// The digest that the signature is attached to.
        actual: Digest,
    },
    /// A manifest or blob differs from the digest that refers to it.
    #[error("was altered: {0}")]
    WrongContent(String),
    /// The image's `spin.toml` names a package by version, so the registry would choose the code.
    #[error("downloads the package {0}, which its signature does not cover; use a file, or a URL with a digest")]
    UnpinnedPackage(String),
}

impl SignatureError {
    pub(crate) fn of(self, image: &str) -> ImageError {
        ImageError::Signature { image: image.to_owned(), problem: self }
    }
}

/// Returns the position of the first signature that one of `keys` made for its subject.
fn find_trusted(keys: &PublicKeys, signatures: &[Signature]) -> Result<usize, SignatureError> {
    let mut problem = SignatureError::Unsigned;
    for (position, signature) in signatures.iter().enumerate() {
        let next = match signature.signed_digest().filter(|_| signature.is_by(keys)) {
            Some(signed) if signed == signature.subject => return Ok(position),
            Some(signed) => SignatureError::OtherDigest { signed: signed.into(), actual: signature.subject },
            None => SignatureError::Untrusted,
        };
        problem = problem.max(next);
    }
    Err(problem)
}
