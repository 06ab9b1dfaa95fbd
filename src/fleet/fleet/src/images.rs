//! Finds the images of a version, and all content that a copy of one needs.
//!
//! A site downloads what [`Image::read`] returns, and its hub allows no other request.

use image_reference::Reference;
use oci::{Client, Descriptor, Document, Error, Repository, platform};
use serde_json::Value;

use crate::artifact;

/// Parts of the artifact types of signatures. Other referrers, such as SBOMs, can be large.
const SIGNATURE_TYPES: [&str; 2] = ["cosign", "sigstore"];
/// The number of manifests of one image, with its signatures.
const MANIFESTS_MAX: usize = 256;

/// The manifests of an image in a cluster registry.
pub struct Image {
    /// Its repository, which for an image of another registry is the mirror.
    pub repository: Repository,
    /// Each manifest with its tag or digest, in the order in which they must be pushed.
    pub manifests: Vec<(String, Document)>,
}

/// Returns the image references in an object, wherever it has a Pod spec, and that of a SpinApp or a release.
pub fn references(object: &mut Value) -> Vec<&mut String> {
    let mut fields = Vec::new();
    if artifact::is_release(object) || object["kind"] == "SpinApp" {
        fields.extend(object.pointer_mut("/spec/image"));
    } else {
        collect(object, &mut fields);
    }
    fields.into_iter().filter_map(|field| if let Value::String(text) = field { Some(text) } else { None }).collect()
}

/// Iterates over the config and the layers of a manifest, except those that clients fetch from elsewhere.
pub fn stored_blobs(manifest: &Document) -> impl Iterator<Item = &Descriptor> {
    manifest.blobs().filter(|blob| blob.urls.is_empty())
}

fn collect<'a>(value: &'a mut Value, fields: &mut Vec<&'a mut Value>) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| collect(item, fields)),
        Value::Object(object) => {
            for (key, value) in object {
                let pointer = match key.as_str() {
                    "containers" | "initContainers" if value.is_array() => "/image",
                    "volumes" if value.is_array() => "/image/reference",
                    _ => {
                        collect(value, fields);
                        continue;
                    }
                };
                fields.extend(value.as_array_mut().into_iter().flatten().filter_map(|item| item.pointer_mut(pointer)));
            }
        }
        _ => {}
    }
}

impl Image {
    /// Reads the manifests of an image and of its signatures. Of an index, only the entries for `architectures` and for Wasm are
    /// read, or all without that.
    ///
    /// # Errors
    /// Fails if the registry lacks the image, or has it for none of the architectures.
    pub async fn read(
        registry: &Client,
        reference: &Reference,
        architectures: Option<&[String]>,
    ) -> Result<Self, Error> {
        let repository = registry.repository(&reference.cluster_repository());
        let is_wanted = |entry: &&Descriptor| architectures.is_none_or(|all| platform::may_run_on(entry, all));

        let root = repository.manifest(reference.digest_or_tag()).await?;
        if !root.manifests.is_empty() && !root.manifests.iter().any(|entry| is_wanted(&entry)) {
            let architectures = architectures.unwrap_or_default().join(" or ");
            return Err(Error::Other(format!("{reference} is not built for {architectures}")));
        }

        let digest = root.digest;
        let mut manifests = vec![(reference.digest_or_tag().to_owned(), root)];
        let signature_tag = digest.signature_tag();
        manifests.extend(repository.find(&signature_tag).await?.map(|found| (signature_tag, found)));
        // A hub passes on no query, so there is only the first page.
        let (referrers, _) = repository.referrers(digest, "").await?;
        for Descriptor { digest, artifact_type, .. } in referrers.into_iter().take(MANIFESTS_MAX) {
            if artifact_type.is_some_and(|kind| SIGNATURE_TYPES.iter().any(|part| kind.contains(part))) {
                manifests.push((digest.to_string(), repository.manifest(&digest.to_string()).await?));
            }
        }

        let mut next = 0;
        while let Some((_, manifest)) = manifests.get(next) {
            let entries = Vec::from_iter(manifest.manifests.iter().filter(is_wanted).map(|it| it.digest.to_string()));
            if manifests.len() + entries.len() > MANIFESTS_MAX {
                return Err(Error::Other(format!("{reference} has more than {MANIFESTS_MAX} manifests")));
            }
            for entry in entries {
                let manifest = repository.manifest(&entry).await?;
                manifests.push((entry, manifest));
            }
            next += 1;
        }

        // Entries precede their index, and no node finds the image without its signatures.
        manifests.reverse();
        Ok(Self { repository, manifests })
    }

    /// Returns the configs and layers, possibly with duplicates.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.manifests.iter().flat_map(|(_, manifest)| stored_blobs(manifest))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn copy_has_the_entries_that_the_site_runs_whatever_their_digest_algorithm() {
        const MANIFEST: &str = r#"{"schemaVersion": 2}"#;
        let sha512 = oci::Algorithm::Sha512.digest(MANIFEST.as_bytes());
        let entry = |digest, os| json!({"digest": digest, "size": 1, "platform": {"os": os, "architecture": "amd64"}});
        let entries = [entry(sha512, "linux"), entry(oci::Digest::of(b"not needed"), "windows")];
        let index = json!({"schemaVersion": 2, "manifests": entries}).to_string();

        let registry = Client::new(tower::service_fn(move |request: http::Request<_>| {
            let path = request.uri().path();
            let status = if path.ends_with(".sig") { 404 } else { 200 };
            let body = if path.ends_with("/v1") { index.clone() } else { MANIFEST.to_owned() };
            std::future::ready(http::Response::builder().status(status).body(body))
        }));
        let image = Image::read(&registry, &"app:v1".parse().unwrap(), Some(&["amd64".to_owned()])).await.unwrap();

        let references = Vec::from_iter(image.manifests.into_iter().map(|(reference, _)| reference));
        assert_eq!(references, [sha512.to_string(), "v1".to_owned()]);
    }

    #[test]
    fn references_are_found_in_every_pod_spec_and_nowhere_else() {
        let pod = json!({
            "containers": [{"image": "app", "env": [{"name": "image", "value": "no"}]}],
            "initContainers": [{"image": "init"}],
            "volumes": [{"image": {"reference": "model"}}, {"rbd": {"image": "no"}}],
        });
        let mut cron_job = json!({"spec": {"image": "no", "jobTemplate": {"spec": {"template": {"spec": pod}}}}});

        let mut found = references(&mut cron_job);
        found.sort();
        assert_eq!(found, ["app", "init", "model"]);
    }
}
