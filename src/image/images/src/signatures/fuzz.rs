//! The fuzz target for signature manifests and their layers.

use fuzzer::Fuzzer;
use oci::{Digest, Manifest};

use super::{Signature, find_trusted, signature_layers, testing::Signer};

/// An input is a manifest, a newline and the content of its layers. No mutation may yield a signature of another image.
#[test]
fn image_signature() {
    let signed = Digest::of(b"signed");
    let other = Digest::of(b"other");
    let keys = Signer(1).keys();
    let artifacts = [
        Signer(1).simple_signing(&signed),
        Signer(1).bundle(&signed),
        Signer(1).statement(&other, "https://example.test/attestation"),
        Signer(2).bundle(&other),
    ];
    let seeds = artifacts.map(|artifact| [artifact.manifest_bytes(), artifact.layer].join(&b'\n'));

    Fuzzer::new("image_signature", seeds).run_text(|input| {
        let (manifest, content) = input.split_once('\n').ok_or("no layer")?;
        let manifest: Manifest = serde_json::from_str(manifest).map_err(|error| error.to_string())?;
        let verify = |subject| {
            let parse = |layer| Signature::parse(subject, layer, content.as_bytes());
            find_trusted(&keys, &signature_layers(&manifest).filter_map(parse).collect::<Vec<_>>())
        };

        assert!(verify(&other).is_err());
        verify(&signed).map(drop).map_err(|problem| problem.to_string())
    });
}
