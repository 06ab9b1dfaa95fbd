//! Builds signature artifacts in cosign's formats. `tests/e2e/images/signatures.rs` uses the real cosign.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use oci::{Digest, media_type::OCI_MANIFEST};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use signature::PublicKeys;

use super::formats::*;

/// The DER of an Ed25519 SubjectPublicKeyInfo, up to the key.
const SPKI_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// A signer whose key and signatures depend only on the number.
#[derive(Debug, Clone, Copy)]
pub struct Signer(pub u8);

/// A signature manifest and its only layer.
#[derive(Debug, Clone)]
pub struct Artifact {
    pub manifest: Value,
    pub layer: Vec<u8>,
}

impl Signer {
    pub fn keys(self) -> PublicKeys {
        let der = STANDARD.encode([SPKI_PREFIX, self.pair().public_key().as_ref()].concat());
        PublicKeys::from_pem(&format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n")).unwrap()
    }

    pub fn simple_signing(self, signed: &Digest) -> Artifact {
        let payload = json!({"critical": {"type": SIMPLE_SIGNING_TYPE, "image": {"docker-manifest-digest": signed}}});
        let payload = payload.to_string();
        let annotations = json!({SIGNATURE_ANNOTATION: self.sign(&payload)});
        Artifact::new(SIMPLE_SIGNING_LAYER, payload, annotations)
    }

    pub fn bundle(self, signed: &Digest) -> Artifact {
        self.statement(signed, SIGN_PREDICATE)
    }

    /// Returns a bundle whose unsigned parts are those of a signature, whatever the predicate.
    pub fn statement(self, signed: &Digest, predicate: &str) -> Artifact {
        let payload =
            json!({"subject": [{"digest": {"sha256": signed.hex()}}], "predicateType": predicate}).to_string();
        let signatures = json!([{"sig": self.sign(&pre_authentication_encoding(&payload))}]);
        let envelope = json!({"payloadType": IN_TOTO, "payload": STANDARD.encode(payload), "signatures": signatures});
        let bundle = json!({"dsseEnvelope": envelope}).to_string();

        let mut artifact = Artifact::new(&format!("{BUNDLE_PREFIX}.v0.3+json"), bundle, json!({}));
        artifact.manifest["subject"] = json!({"digest": signed});
        artifact
    }

    fn pair(self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[self.0; 32]).unwrap()
    }

    fn sign(self, message: &str) -> String {
        STANDARD.encode(self.pair().sign(message.as_bytes()))
    }
}

impl Artifact {
    fn new(media_type: &str, layer: String, annotations: Value) -> Self {
        let digest = Digest::of(layer.as_bytes());
        let layers =
            json!([{"mediaType": media_type, "digest": digest, "size": layer.len(), "annotations": annotations}]);
        Self { manifest: json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "layers": layers}), layer: layer.into() }
    }

    pub fn manifest_bytes(&self) -> Vec<u8> {
        self.manifest.to_string().into_bytes()
    }
}
