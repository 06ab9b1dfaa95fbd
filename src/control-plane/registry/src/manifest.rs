//! Validates a pushed manifest and extracts what it refers to.

use oci::{
    Descriptor, Digest, Manifest,
    channel::{CONFIG_TYPE, KEEPS_ANNOTATION},
    media_type::{DOCKER_INDEX, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST},
};

use crate::{
    error::Error,
    repository::{Blob, ManifestRecord},
};

/// Keeps a manifest's record, and the transaction that writes it, within the store's limits.
const DESCRIPTORS_MAX: usize = 2000;

/// Builds the record of a manifest that was pushed with `content_type` at the Unix time `pushed`. Also returns its
/// non-distributable layers, which the record omits. `user` is `None` in a repository that has no channels.
///
/// # Errors
/// Fails unless it is an OCI or Docker image manifest or index. A document that could be read as both is rejected.
pub fn parse(
    bytes: &[u8],
    content_type: Option<&str>,
    pushed: i64,
    user: Option<&str>,
) -> Result<(ManifestRecord, Vec<Blob>), Error> {
    let invalid = |problem: &str| Error::InvalidManifest(problem.to_owned());
    let manifest: Manifest = serde_json::from_slice(bytes).map_err(|error| invalid(&error.to_string()))?;
    if manifest.schema_version != 2 {
        return Err(invalid("schemaVersion must be 2"));
    }

    let content_type = content_type.and_then(|value| value.split(';').next()).map(str::trim);
    let media_type = match (content_type, manifest.media_type.as_deref()) {
        (Some(sent), Some(stated)) if sent != stated => return Err(invalid("mediaType differs from Content-Type")),
        (sent, stated) => sent.or(stated).unwrap_or_default(),
    };

    let Manifest { layers, manifests, .. } = &manifest;
    match media_type {
        OCI_MANIFEST | DOCKER_MANIFEST if manifest.config.is_none() || !manifests.is_empty() => {
            return Err(invalid("an image manifest must have a config and no manifests"));
        }
        OCI_INDEX | DOCKER_INDEX if manifest.config.is_some() || !layers.is_empty() => {
            return Err(invalid("an index must have no config and no layers"));
        }
        OCI_MANIFEST | DOCKER_MANIFEST | OCI_INDEX | DOCKER_INDEX => {}
        _ => return Err(invalid("the media type is not that of an OCI or Docker image manifest or index")),
    }

    let keeps = manifest.annotations.get(KEEPS_ANNOTATION).map_or("", String::as_str);
    let keeps: Vec<Digest> = Digest::find_all(keeps).collect();
    if layers.len() + manifests.len() + keeps.len() > DESCRIPTORS_MAX {
        return Err(invalid(&format!("it has more than {DESCRIPTORS_MAX} layers or manifests")));
    }

    let blob = |descriptor: &Descriptor| Blob { digest: descriptor.digest, size: descriptor.size };
    let (non_distributable, layers): (Vec<&Descriptor>, Vec<_>) = layers.iter().partition(|layer| layer.is_foreign());
    let is_version = manifest.config.as_ref().is_some_and(|config| config.media_type == CONFIG_TYPE);
    let record = ManifestRecord {
        media_type: media_type.to_owned(),
        size: bytes.len() as u64,
        blobs: manifest.config.iter().chain(layers).map(blob).collect(),
        manifests: manifests.iter().map(blob).collect(),
        subject: manifest.subject.as_ref().map(|subject| subject.digest),
        keeps,
        pushed,
        publisher: user.filter(|_| is_version).map(str::to_owned),
    };
    Ok((record, non_distributable.into_iter().map(blob).collect()))
}
