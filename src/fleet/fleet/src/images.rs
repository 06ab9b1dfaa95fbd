//! Finds the images of a version, and all content that a copy of one needs.
//!
//! A site downloads what [`Image::read`] returns, and its hub allows no other request.

use image_reference::Reference;
use serde_json::Value;

use crate::{Descriptor, OciManifest, Reader, RegistryError, artifact};

/// Parts of the artifact types of signatures. Other referrers, such as SBOMs, can be large.
const SIGNATURE_TYPES: [&str; 2] = ["cosign", "sigstore"];
/// The number of manifests of one image, with its signatures.
const MANIFESTS_MAX: usize = 256;

/// The manifests of an image in a cluster registry.
#[derive(Debug)]
pub struct Image {
    /// Its repository, which for an image of another registry is the mirror.
    pub repository: String,
    /// Each manifest with its tag or digest, in the order in which they must be pushed.
    pub manifests: Vec<(String, OciManifest)>,
}

/// Returns the image references in an object, wherever it has a Pod spec.
pub fn references(object: &mut Value) -> Vec<&mut String> {
    let is_release = artifact::is_release(object);
    let mut fields = Vec::new();
    if is_release {
        fields.extend(object.pointer_mut("/spec/image"));
    } else {
        collect(object, &mut fields);
    }
    fields.into_iter().filter_map(|field| if let Value::String(text) = field { Some(text) } else { None }).collect()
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
        registry: &mut Reader,
        reference: &Reference,
        architectures: Option<&[String]>,
    ) -> Result<Self, RegistryError> {
        let repository = reference.cluster_repository();
        let unusable = |problem: String| RegistryError::Unusable { path: reference.to_string(), problem };
        let is_wanted = |entry: &&Descriptor| match (&entry.platform, architectures) {
            (Some(platform), Some(wanted)) => {
                platform.architecture == "wasm" || wanted.contains(&platform.architecture)
            }
            _ => true,
        };

        let root = registry.manifest(&repository, reference.digest_or_tag()).await?;
        if !root.manifests.is_empty() && !root.manifests.iter().any(|entry| is_wanted(&entry)) {
            return Err(unusable(format!("it is not built for {}", architectures.unwrap_or_default().join(" or "))));
        }

        let digest = root.digest();
        let mut manifests = vec![(reference.digest_or_tag().to_owned(), root)];
        let signature_tag = format!("{}.sig", digest.replace(':', "-"));
        manifests.extend(registry.find(&repository, &signature_tag).await?.map(|found| (signature_tag, found)));
        for referrer in registry.referrers(&repository, &digest).await?.into_iter().take(MANIFESTS_MAX) {
            if SIGNATURE_TYPES.iter().any(|part| referrer.artifact_type.contains(part)) {
                manifests.push((referrer.digest.clone(), registry.manifest(&repository, &referrer.digest).await?));
            }
        }

        let mut next = 0;
        while let Some((_, manifest)) = manifests.get(next) {
            let entries: Vec<_> = manifest.manifests.iter().filter(is_wanted).map(|it| it.digest.clone()).collect();
            if manifests.len() + entries.len() > MANIFESTS_MAX {
                return Err(unusable(format!("it has more than {MANIFESTS_MAX} manifests")));
            }
            for entry in entries {
                let manifest = registry.manifest(&repository, &entry).await?;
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
        self.manifests.iter().flat_map(|(_, manifest)| manifest.blobs())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
