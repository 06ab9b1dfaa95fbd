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
#[cfg(test)]
pub(crate) mod testing;

use std::path::Path;

use signature::PublicKeys;
use spin_app::{App, Source};

pub use self::formats::Signature;
pub(crate) use self::formats::{BLOB_BYTES_MAX, may_be_signature, referrers_tag, signature_layers, signature_tag};
use crate::{
    ImageError, ImageRecord, Store,
    blobs::Digest,
    spin::{self, AppDir},
};

/// The number of signature layers that one pull or import reads.
pub(crate) const LAYERS_MAX: usize = 64;
/// The number of signatures in an image's record. Those by other keys are kept too, so keys can be rotated offline.
const STORED_MAX: usize = 8;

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
        signed: Digest,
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

impl Store {
    /// Checks a stored image against the node's keys. Without keys, every image passes.
    ///
    /// # Errors
    /// Fails if no container may use the image. `image` names it in the error.
    pub fn verify(&self, image: &str, record: &ImageRecord) -> Result<(), ImageError> {
        let Some(keys) = &self.config.signature_keys else { return Ok(()) };
        find_trusted(keys, &record.signatures).map_err(|problem| problem.of(image))?;

        // The image may have been extracted, with its downloads, before the node had keys.
        if record.locked_app().is_some() && record.has_files {
            let app = AppDir::in_image(&self.files_dir(&record.id)).load(Path::new(spin::MANIFEST));
            self.verify_sources(image, &app.map_err(|source| ImageError::Spin { image: image.to_owned(), source })?)?;
        }
        Ok(())
    }

    /// Checks that a signature of an image with this Spin manifest covers all the code that it runs.
    pub(crate) fn verify_sources(&self, image: &str, app: &App) -> Result<(), ImageError> {
        if self.config.signature_keys.is_none() {
            return Ok(());
        }

        for component in &app.components {
            let dependencies = component.dependencies.values().map(|dependency| &dependency.source);
            for source in dependencies.chain([&component.source]) {
                if let Source::Package { package, .. } = source {
                    return Err(SignatureError::UnpinnedPackage(package.clone()).of(image));
                }
            }
        }
        Ok(())
    }

    /// Checks the signatures that were `found` for the image `id` together with those that are stored for it. Returns the
    /// ones to store, starting with a trusted one.
    pub(crate) fn admit(&self, id: &Digest, found: Vec<Signature>) -> Result<Vec<Signature>, SignatureError> {
        let mut signatures = found;
        for stored in self.status(id.as_str()).into_iter().flat_map(|record| record.signatures) {
            if !signatures.contains(&stored) {
                signatures.push(stored);
            }
        }

        if let Some(keys) = &self.config.signature_keys {
            let trusted = find_trusted(keys, &signatures)?;
            signatures.swap(0, trusted);
        }
        signatures.retain(Signature::covers_subject);
        signatures.truncate(STORED_MAX);
        Ok(signatures)
    }

    /// Reports content that does not match its digest as an altered image, if the node requires signatures.
    pub(crate) fn report_altered(&self, image: &str, error: ImageError) -> ImageError {
        match error {
            ImageError::WrongDigest { .. } if self.config.signature_keys.is_some() => {
                SignatureError::WrongContent(error.to_string()).of(image)
            }
            other => other,
        }
    }
}

/// Returns the position of the first signature that one of `keys` made for its subject.
fn find_trusted(keys: &PublicKeys, signatures: &[Signature]) -> Result<usize, SignatureError> {
    let mut problem = SignatureError::Unsigned;
    for (position, signature) in signatures.iter().enumerate() {
        let next = match signature.signed_digest().filter(|_| signature.is_by(keys)) {
            Some(signed) if signed == signature.subject => return Ok(position),
            Some(signed) => SignatureError::OtherDigest { signed, actual: signature.subject.clone() },
            None => SignatureError::Untrusted,
        };
        problem = problem.max(next);
    }
    Err(problem)
}
