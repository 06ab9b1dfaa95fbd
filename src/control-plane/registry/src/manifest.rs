//! Validates a pushed manifest and extracts what it refers to.

use serde::Deserialize;

use crate::{
    digest::Digest,
    error::Error,
    repository::{Blob, ManifestRecord},
};

/// The size that the distribution specification expects every registry to accept.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// Keeps a manifest's record, and the transaction that writes it, within the store's limits.
const DESCRIPTORS_MAX: usize = 2000;

/// The annotation with the digests of [`ManifestRecord::keeps`].
const KEEPS_ANNOTATION: &str = "dev.coracle.keeps";

const IMAGE_TYPES: [&str; 2] =
    ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"];
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const INDEX_TYPES: [&str; 2] = [OCI_INDEX, "application/vnd.docker.distribution.manifest.list.v2+json"];
/// Prefixes, which the compression follows.
const NON_DISTRIBUTABLE_TYPES: [&str; 2] =
    ["application/vnd.oci.image.layer.nondistributable.", "application/vnd.docker.image.rootfs.foreign."];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    schema_version: u32,
    media_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
    subject: Option<Descriptor>,
    annotations: Option<serde_json::Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: Option<String>,
    digest: Digest,
    size: u64,
    urls: Option<Vec<String>>,
}

impl Descriptor {
    /// Whether this is a layer that clients fetch from elsewhere, and so do not push.
    fn is_non_distributable(&self) -> bool {
        let has_type = |prefix: &&str| self.media_type.as_ref().is_some_and(|own| own.starts_with(prefix));
        NON_DISTRIBUTABLE_TYPES.iter().any(has_type) || self.urls.as_ref().is_some_and(|urls| !urls.is_empty())
    }
}

/// Builds the record of a manifest that was pushed with `content_type` at the Unix time `pushed`. Also returns its
/// non-distributable layers, which the record omits.
///
/// # Errors
/// Fails unless it is an OCI or Docker image manifest or index. A document that could be read as both is rejected.
pub fn parse(bytes: &[u8], content_type: Option<&str>, pushed: i64) -> Result<(ManifestRecord, Vec<Blob>), Error> {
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

    let layers = manifest.layers.unwrap_or_default();
    let manifests = manifest.manifests.unwrap_or_default();
    if IMAGE_TYPES.contains(&media_type) {
        if manifest.config.is_none() || !manifests.is_empty() {
            return Err(invalid("an image manifest must have a config and no manifests"));
        }
    } else if !INDEX_TYPES.contains(&media_type) {
        return Err(invalid("the media type is not that of an OCI or Docker image manifest or index"));
    } else if manifest.config.is_some() || !layers.is_empty() {
        return Err(invalid("an index must have no config and no layers"));
    }
    let keeps = manifest.annotations.as_ref().and_then(|annotations| annotations[KEEPS_ANNOTATION].as_str());
    let keeps: Vec<Digest> = keeps.into_iter().flat_map(Digest::find_all).collect();
    if layers.len() + manifests.len() + keeps.len() > DESCRIPTORS_MAX {
        return Err(invalid(&format!("it has more than {DESCRIPTORS_MAX} layers or manifests")));
    }

    let blob = |Descriptor { digest, size, .. }| Blob { digest, size };
    let (non_distributable, layers): (Vec<_>, Vec<_>) = layers.into_iter().partition(Descriptor::is_non_distributable);
    let record = ManifestRecord {
        media_type: media_type.to_owned(),
        size: bytes.len() as u64,
        blobs: manifest.config.into_iter().chain(layers).map(blob).collect(),
        manifests: manifests.into_iter().map(blob).collect(),
        subject: manifest.subject.map(|subject| subject.digest),
        keeps,
        pushed,
    };
    Ok((record, non_distributable.into_iter().map(blob).collect()))
}
