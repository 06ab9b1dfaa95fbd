//! Downloads an image of another registry, for a hub whose sites cannot reach that.

use std::{collections::BTreeMap, fs, io, path::Path};

use oci::{ANNOTATION_REF_NAME, Content, Document, Payload, Platform, platform};

use super::base;
use crate::{Error, Progress, Reporter, build::cache::Cache};

/// Returns an index of the image's manifests for `architectures`, or one manifest if the image has no index or is Wasm.
pub async fn download_image(reference: &str, architectures: &[String], reporter: &Reporter) -> Result<Payload, Error> {
    let remote = base::remote(reference)?;
    let resolved = remote.resolve().await?;
    let dir = Cache::open()?.entry("images", &[resolved.to_string().as_bytes()], async |_: &Path| Ok(())).await?;

    let mut singles = Vec::new();
    for architecture in architectures {
        reporter.report(Progress::Downloading { image: reference.to_owned(), architecture: architecture.clone() });
        singles.push(remote.download(platform::for_architecture, architecture, &dir).await?);
    }
    if let Some(first) = singles.first()
        && singles.iter().all(|single| single.root.digest == first.root.digest)
        && (first.root.digest == resolved || runs_anywhere(first).map_err(Error::file(&dir))?)
    {
        return Ok(singles.swap_remove(0));
    }

    let mut entries = Vec::new();
    let mut manifests = Vec::new();
    let mut blobs = BTreeMap::new();
    for (architecture, single) in architectures.iter().zip(singles) {
        entries.push(single.root.descriptor(Some(Platform::linux(architecture))));
        manifests.push(single.root);
        blobs.extend(single.blobs);
    }

    let index = Document::index(&entries, &BTreeMap::from([(ANNOTATION_REF_NAME, reference.to_owned())]));
    Ok(Payload::new(index, manifests, blobs))
}

/// Whether the config of a downloaded image names Wasm, or no architecture.
fn runs_anywhere(image: &Payload) -> io::Result<bool> {
    let config = image.root.config.as_ref().and_then(|config| image.blobs.get(&config.digest));
    let Some(Content::File(path)) = config else { return Ok(false) };
    let platform: Platform = serde_json::from_slice(&fs::read(path)?).unwrap_or_default();
    Ok(platform.is_wasm() || platform.architecture.is_empty())
}
