//! `/v2/NAME/referrers/DIGEST`: the manifests, such as signatures and SBOMs, that name a manifest as their subject.

use axum::{
    body::to_bytes,
    response::{IntoResponse, Response},
};
use http::{HeaderName, header};
use oci::{Digest, MANIFEST_BYTES_MAX, media_type::OCI_INDEX};
use serde_json::{Value, json};
use url::form_urlencoded;

use super::Context;
use crate::{PATH, Registry, error::Error, names::Name, repository::Blob};

const FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");
const ARTIFACT_TYPE: &str = "artifactType";
/// Leaves space for the rest of the index within the size that clients accept for a manifest.
const PAGE_BYTES_MAX: usize = MANIFEST_BYTES_MAX / 2;

/// Responds with an index of the referrers after `last`, and links to the next page if there is one.
pub async fn list(context: &Context<'_>, name: &Name, subject: Digest) -> Result<Response, Error> {
    let repository = context.registry.metadata.get(name).await?;
    let artifact_type = context.parameter(ARTIFACT_TYPE).filter(|filter| !filter.is_empty());
    let after = context.parameter("last").map(Digest::parse).transpose()?;

    let mut descriptors = Vec::new();
    let mut page_bytes = 0;
    let mut last = None;
    let mut link = None;
    for (digest, record) in repository.referrer_candidates(subject) {
        if Some(digest) <= after {
            continue;
        }
        let blob = Blob { digest, size: record.size };
        let manifest = match read(context.registry, blob).await {
            // Its 404 would make clients conclude that the API is absent.
            Err(Error::Lost(_)) => continue,
            manifest => manifest?,
        };
        let descriptor = describe(blob, &record.media_type, &manifest);
        let is_filtered = artifact_type.is_some_and(|wanted| descriptor[ARTIFACT_TYPE] != wanted);
        if is_filtered || manifest["subject"]["digest"] != subject.to_string() {
            continue;
        }

        page_bytes += descriptor.to_string().len();
        if let Some(last) = last.filter(|_| page_bytes > PAGE_BYTES_MAX) {
            link = Some([(header::LINK, next_page(name, subject, last, artifact_type))]);
            break;
        }
        descriptors.push(descriptor);
        last = Some(digest);
    }

    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": descriptors});
    let filters = artifact_type.map(|_| [(FILTERS_APPLIED, ARTIFACT_TYPE)]);
    Ok((link, filters, [(header::CONTENT_TYPE, OCI_INDEX)], index.to_string()).into_response())
}

/// Reads a manifest's file. Its record lacks the annotations, which may be large.
async fn read(registry: &Registry, blob: Blob) -> Result<Value, Error> {
    registry.replicator.fetch(blob, None).await?;
    let bytes = to_bytes(registry.blobs.read(blob, 0..blob.size).await?, MANIFEST_BYTES_MAX).await;
    let failed = |source| Error::Io { action: "read", path: blob.digest.to_string(), source };
    let bytes = bytes.map_err(|error| failed(std::io::Error::other(error)))?;
    // The push did not limit the depth of the fields that it ignores.
    Ok(serde_json::from_slice(&bytes).unwrap_or_default())
}

fn describe(blob: Blob, media_type: &str, manifest: &Value) -> Value {
    let mut descriptor = json!({"mediaType": media_type, "digest": blob.digest, "size": blob.size});
    let types = [&manifest[ARTIFACT_TYPE], &manifest["config"]["mediaType"]];
    if let Some(artifact_type) = types.into_iter().filter_map(Value::as_str).find(|text| !text.is_empty()) {
        descriptor[ARTIFACT_TYPE] = artifact_type.into();
    }
    if manifest["annotations"].is_object() {
        descriptor["annotations"] = manifest["annotations"].clone();
    }
    descriptor
}

fn next_page(name: &Name, subject: Digest, last: Digest, artifact_type: Option<&str>) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("last", &last.to_string()).extend_pairs(artifact_type.map(|filter| (ARTIFACT_TYPE, filter)));
    format!("<{PATH}/{name}/referrers/{subject}?{}>; rel=\"next\"", query.finish())
}
