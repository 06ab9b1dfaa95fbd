//! Finds the cosign signatures in an OCI layout.
//!
//! Tools attach a signature manifest to its image in three ways. `cosign save` marks the index entries of the image and of its
//! simple-signing signatures with an annotation. Other tools keep the tag `sha256-HEX.sig`. A referrer has a `subject`, and
//! `cosign save` does not list it in the index at all.

use std::{collections::HashSet, fs};

use oci::{ANNOTATION_REF_NAME, Algorithm, Descriptor, Digest, Manifest};

use crate::{
    blobs::Blobs,
    signatures::{self, BLOB_BYTES_MAX, LAYERS_MAX, Signature},
};

const KIND: &str = "kind";
const IMAGE_KINDS: [&str; 2] = ["dev.cosignproject.cosign/image", "dev.cosignproject.cosign/imageIndex"];
const SIGNATURES_KIND: &str = "dev.cosignproject.cosign/sigs";
const ATTESTATIONS_KIND: &str = "dev.cosignproject.cosign/atts";

/// A manifest with signature layers.
#[derive(Debug)]
pub struct Attachment {
    pub digest: Digest,
    pub subject: Digest,
    /// Whether the manifest names its subject. Otherwise a registry needs a tag to find it.
    pub is_referrer: bool,
}

/// Returns the attachments among a layout's `files`. Removes them from its index `entries`, because they are not images.
pub fn take_attachments<'a>(
    entries: &mut Vec<Descriptor>,
    files: impl Iterator<Item = &'a Digest>,
    blobs: &Blobs,
) -> Vec<Attachment> {
    let mut attachments: Vec<Attachment> = files.filter_map(|file| referrer(file, blobs)).collect();

    let saved_image = entries.iter().find(|entry| IMAGE_KINDS.contains(&annotation(entry, KIND)));
    for entry in entries.iter() {
        let subject = match annotation(entry, KIND) {
            SIGNATURES_KIND => saved_image.map(|image| image.digest),
            _ => tagged_subject(annotation(entry, ANNOTATION_REF_NAME)),
        };
        if let Some(subject) = subject {
            attachments.push(Attachment { digest: entry.digest, subject, is_referrer: false });
        }
    }

    let attached: HashSet<Digest> = attachments.iter().map(|it| it.digest).collect();
    entries.retain(|entry| !attached.contains(&entry.digest) && annotation(entry, KIND) != ATTESTATIONS_KIND);
    attachments
}

/// Reads the signatures that are attached to any of `subjects`.
pub fn read(attachments: &[Attachment], subjects: &[Digest], blobs: &Blobs) -> Vec<Signature> {
    let mut found = Vec::new();
    let mut layers_left = LAYERS_MAX;
    for Attachment { digest, subject, .. } in attachments.iter().filter(|it| subjects.contains(&it.subject)) {
        let manifest = read_small(digest, blobs).and_then(|bytes| serde_json::from_slice::<Manifest>(&bytes).ok());
        for layer in manifest.iter().flat_map(signatures::signature_layers).take(layers_left) {
            layers_left -= 1;
            let content = read_small(&layer.digest, blobs);
            found.extend(content.and_then(|content| Signature::parse(subject, layer, &content)));
        }
    }
    found
}

fn referrer(digest: &Digest, blobs: &Blobs) -> Option<Attachment> {
    let manifest: Manifest = serde_json::from_slice(&read_small(digest, blobs)?).ok()?;
    signatures::signature_layers(&manifest).next()?;
    Some(Attachment { digest: *digest, subject: manifest.subject?.digest, is_referrer: true })
}

/// Parses `sha256-HEX.sig`, which may follow a repository.
fn tagged_subject(name: &str) -> Option<Digest> {
    let hex = name.rsplit(':').next()?.strip_prefix("sha256-")?.strip_suffix(".sig")?;
    Algorithm::Sha256.parse_hex(hex).ok()
}

fn annotation<'a>(entry: &'a Descriptor, key: &str) -> &'a str {
    entry.annotations.get(key).map_or("", String::as_str)
}

fn read_small(digest: &Digest, blobs: &Blobs) -> Option<Vec<u8>> {
    let size = fs::metadata(blobs.path(digest)).ok()?.len();
    if size > BLOB_BYTES_MAX { None } else { blobs.read(digest).ok() }
}
