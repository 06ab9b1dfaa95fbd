//! Downloads an image of another registry, for a hub whose sites cannot reach that.

use std::{collections::BTreeMap, path::Path};

use oci::{ANNOTATION_REF_NAME, Document, Payload, Platform};

use super::base;
use crate::{Error, Progress, Reporter, build::cache::Cache};

/// Returns an index of the image's manifests for `architectures`, or its one manifest if it has no index.
pub async fn download_image(reference: &str, architectures: &[String], reporter: &Reporter) -> Result<Payload, Error> {
    let remote = base::remote(reference)?;
    let resolved = remote.resolve().await?;
    let dir = Cache::open()?.entry("images", &[resolved.to_string().as_bytes()], async |_: &Path| Ok(())).await?;

    let mut entries = Vec::new();
    let mut manifests = Vec::new();
    let mut blobs = BTreeMap::new();
    for architecture in architectures {
        reporter.report(Progress::Downloading { image: reference.to_owned(), architecture: architecture.clone() });
        let single = remote.download(architecture, &dir).await?;
        if single.root.digest == resolved {
            return Ok(single);
        }
        entries.push(single.root.descriptor(Some(Platform::linux(architecture))));
        manifests.push(single.root);
        blobs.extend(single.blobs);
    }

    let index = Document::index(&entries, &BTreeMap::from([(ANNOTATION_REF_NAME, reference.to_owned())]));
    Ok(Payload::new(index, manifests, blobs))
}
