//! Downloads an image of another registry, for a hub whose sites cannot reach that.

use std::path::Path;

use images::{ExtractedImage, OCI_INDEX, blobs::Digest};
use serde_json::json;

use super::base;
use crate::{CliError, output::print_hint, run::build::cache::Cache};

/// Returns an index of the image's manifests for `architectures`, or its one manifest if it has no index.
pub async fn download_image(reference: &str, architectures: &[String]) -> Result<ExtractedImage, CliError> {
    let remote = base::remote(reference)?;
    let resolved = remote.resolve().await?;
    let dir = Cache::open()?.entry("images", &[resolved.as_str().as_bytes()], async |_: &Path| Ok(())).await?;

    let mut image = ExtractedImage::default();
    let mut entries = Vec::new();
    for architecture in architectures {
        print_hint(&format!("Downloading {reference} for {architecture}"));
        let single = remote.download(architecture, &dir).await?;
        for (media_type, manifest) in &single.manifests {
            let digest = Digest::of(manifest);
            if digest == resolved {
                return Ok(single);
            }
            let platform = json!({"os": "linux", "architecture": architecture});
            entries.push(json!({"mediaType": media_type, "digest": digest.as_str(), "size": manifest.len(), "platform": platform}));
        }
        image.blobs.extend(single.blobs);
        image.manifests.extend(single.manifests);
    }

    let annotations = json!({"org.opencontainers.image.ref.name": reference});
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries, "annotations": annotations});
    image.manifests.push((OCI_INDEX.to_owned(), index.to_string().into_bytes()));
    Ok(image)
}
