//! cosign's two signature formats, and where it attaches them to an image.
//!
//! | Format | Signed message | Location |
//! |---|---|---|
//! | Simple signing | The layer, a JSON document | The tag `sha256-HEX.sig`, or a referrer |
//! | Sigstore bundle | An in-toto statement in the layer's DSSE envelope | A referrer |

use base64::{Engine as _, engine::general_purpose::STANDARD};
use oci::{Descriptor, Digest, Manifest, media_type::EMPTY_CONFIG};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use signature::PublicKeys;

/// The size limit of a signature's layer. A bundle with a certificate and a log entry has about 10 kB.
pub const BLOB_BYTES_MAX: u64 = 256 << 10;
/// The size limits of the parts that are stored in the image index. RSA with 8192 bits has the longest signature.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const SIGNATURE_CHARS_MAX: usize = 2 << 10;

pub(super) const SIMPLE_SIGNING_LAYER: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
pub(super) const SIMPLE_SIGNING_TYPE: &str = "cosign container image signature";
pub(super) const SIGNATURE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const SIMPLE_SIGNING_ARTIFACT: &str = "application/vnd.dev.cosign.artifact.sig.v1+json";
/// The version follows.
pub(super) const BUNDLE_PREFIX: &str = "application/vnd.dev.sigstore.bundle";
pub(super) const IN_TOTO: &str = "application/vnd.in-toto+json";
/// Distinguishes a signature from attestations, which have the same envelope and may be made with the same key.
pub(super) const SIGN_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";
const PREDICATE_ANNOTATION: &str = "dev.sigstore.bundle.predicateType";

/// A cosign signature that has not necessarily been verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The digest that it is attached to: that of the image's manifest, or of an index that leads to the manifest.
    pub(super) subject: Digest,
    format: Format,
    payload: String,
    /// In Base64.
    signature: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Format {
    SimpleSigning,
    Dsse,
}

impl Signature {
    /// Parses one of the [`signature_layers`] of a manifest that is attached to `subject`. Returns `None` for an attestation
    /// and for malformed content. The content need not match the layer's digest, because the signature protects it.
    pub(crate) fn parse(subject: &Digest, layer: &Descriptor, content: &[u8]) -> Option<Self> {
        let (format, payload, signature) = if layer.media_type == SIMPLE_SIGNING_LAYER {
            (Format::SimpleSigning, content.to_vec(), layer.annotations.get(SIGNATURE_ANNOTATION)?.clone())
        } else {
            let bundle: Value = serde_json::from_slice(content).ok()?;
            let envelope = Some(&bundle["dsseEnvelope"]).filter(|envelope| envelope["payloadType"] == IN_TOTO)?;
            let payload = STANDARD.decode(envelope["payload"].as_str()?).ok()?;
            // The envelope of a bundle has exactly one signature.
            (Format::Dsse, payload, envelope["signatures"][0]["sig"].as_str()?.to_owned())
        };
        if payload.len() > PAYLOAD_BYTES_MAX || signature.len() > SIGNATURE_CHARS_MAX {
            return None;
        }

        let parsed = Self { subject: *subject, format, payload: String::from_utf8(payload).ok()?, signature };
        parsed.signed_digest().map(|_| parsed)
    }

    /// Returns the image digest in the payload, if the payload is that of an image signature.
    pub(super) fn signed_digest(&self) -> Option<Digest> {
        let payload: Value = serde_json::from_str(&self.payload).ok()?;
        match self.format {
            Format::SimpleSigning if payload["critical"]["type"] == SIMPLE_SIGNING_TYPE => {
                Digest::parse(payload["critical"]["image"]["docker-manifest-digest"].as_str()?).ok()
            }
            Format::Dsse if payload["predicateType"] == SIGN_PREDICATE => {
                Digest::parse(&format!("sha256:{}", payload["subject"][0]["digest"]["sha256"].as_str()?)).ok()
            }
            Format::SimpleSigning | Format::Dsse => None,
        }
    }

    pub(super) fn covers_subject(&self) -> bool {
        self.signed_digest().as_ref() == Some(&self.subject)
    }

    pub(super) fn is_by(&self, keys: &PublicKeys) -> bool {
        let Ok(signature) = STANDARD.decode(&self.signature) else { return false };
        match self.format {
            Format::SimpleSigning => keys.verify(self.payload.as_bytes(), &signature),
            Format::Dsse => keys.verify(pre_authentication_encoding(&self.payload).as_bytes(), &signature),
        }
    }
}

/// Returns the message that DSSE signs for an in-toto statement.
pub(super) fn pre_authentication_encoding(payload: &str) -> String {
    format!("DSSEv1 {} {IN_TOTO} {} {payload}", IN_TOTO.len(), payload.len())
}

/// Returns whether an entry in a list of referrers is worth fetching. Nothing in the entry is authenticated.
pub fn may_be_signature(referrer: &Descriptor) -> bool {
    let artifact_type = referrer.artifact_type.as_deref().unwrap_or_default();
    // Some registries and clients report the type of a bundle's config as its artifact type.
    let has_type = matches!(artifact_type, "" | SIMPLE_SIGNING_ARTIFACT | EMPTY_CONFIG)
        || artifact_type.starts_with(BUNDLE_PREFIX);
    has_type && referrer.annotations.get(PREDICATE_ANNOTATION).is_none_or(|predicate| predicate == SIGN_PREDICATE)
}

/// Iterates over the layers that may be signatures, newest first.
pub fn signature_layers(manifest: &Manifest) -> impl Iterator<Item = &Descriptor> {
    manifest.layers.iter().rev().filter(|layer| {
        let has_type = layer.media_type == SIMPLE_SIGNING_LAYER || layer.media_type.starts_with(BUNDLE_PREFIX);
        has_type && layer.size <= BLOB_BYTES_MAX
    })
}
