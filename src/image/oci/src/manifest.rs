//! Image manifests and indexes, in the OCI and Docker formats. Unknown fields are ignored.
//!
//! The structs of `oci-spec` do not fit. They reject the missing and `null` fields that Go's clients accept, and they write
//! annotations in the random order of a `HashMap`, so the same build would get different digests.

use std::{collections::BTreeMap, ops::Deref};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::{
    Digest, Platform,
    media_type::{self, DOCKER_FOREIGN_LAYER, DOCKER_INDEX, OCI_FOREIGN_LAYER, OCI_INDEX, OCI_MANIFEST},
};

/// The size that the distribution specification expects every registry and client to accept.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// Maximum nesting depth of image indexes.
pub const INDEX_DEPTH_MAX: usize = 4;

/// A reference to content. The order of the fields determines the digests of packaged artifacts.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the OCI image specification defines the fields")]
pub struct Descriptor {
    #[serde(default, deserialize_with = "null_as_default")]
    pub media_type: String,
    pub digest: Digest,
    #[serde(default)]
    pub size: u64,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
}

/// An image manifest or an image index. The order of the fields determines the digests of packaged artifacts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the OCI image specification defines the fields")]
pub struct Manifest {
    pub schema_version: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Descriptor>,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<Descriptor>,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<Descriptor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<Descriptor>,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// A [`Manifest`] with the exact bytes that its digest covers.
#[derive(Debug, Clone)]
pub struct Document {
    /// The `Content-Type` with which it is pushed.
    pub content_type: String,
    /// The JSON.
    pub content: Bytes,
    /// The SHA-256 digest of `content`.
    pub digest: Digest,
    manifest: Manifest,
}

impl Descriptor {
    /// Returns a descriptor without optional fields.
    pub fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        Self {
            media_type: media_type.to_owned(),
            digest,
            size,
            urls: Vec::new(),
            annotations: BTreeMap::new(),
            platform: None,
            artifact_type: None,
        }
    }

    /// Describes content in memory.
    pub fn of(media_type: &str, content: &[u8]) -> Self {
        Self::new(media_type, Digest::of(content), content.len() as u64)
    }

    /// Whether this is a non-distributable layer, which clients need not push.
    pub fn is_foreign(&self) -> bool {
        !self.urls.is_empty()
            || [OCI_FOREIGN_LAYER, DOCKER_FOREIGN_LAYER].iter().any(|it| self.media_type.starts_with(it))
    }
}

impl Manifest {
    /// Whether it lists other manifests. The media type is optional, so the fields may decide.
    pub fn is_index(&self) -> bool {
        matches!(self.media_type.as_deref(), Some(OCI_INDEX | DOCKER_INDEX))
            || (self.config.is_none() && !self.manifests.is_empty())
    }

    /// Iterates over the config and the layers.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(&self.layers)
    }
}

impl Document {
    /// Parses a manifest or an index. `content_type` is that of the response, if there was one.
    pub fn parse(content: Bytes, content_type: Option<&str>) -> serde_json::Result<Self> {
        let manifest: Manifest = serde_json::from_slice(&content)?;
        let sent = content_type.filter(|sent| media_type::MANIFESTS.contains(sent));
        let default = if manifest.is_index() { OCI_INDEX } else { OCI_MANIFEST };
        let content_type = manifest.media_type.as_deref().or(sent).unwrap_or(default).to_owned();
        Ok(Self { content_type, digest: Digest::of(&content), content, manifest })
    }

    /// Creates an image manifest, with sorted keys.
    pub fn image(config: &Descriptor, layers: &[Descriptor], annotations: &BTreeMap<&str, String>) -> Self {
        Self::create(OCI_MANIFEST, json!({"config": config, "layers": layers, "annotations": annotations}))
    }

    /// Creates an index, with sorted keys.
    pub fn index(entries: &[Descriptor], annotations: &BTreeMap<&str, String>) -> Self {
        let mut index = json!({"manifests": entries});
        if !annotations.is_empty() {
            index["annotations"] = json!(annotations);
        }
        Self::create(OCI_INDEX, index)
    }

    fn create(media_type: &str, mut fields: Value) -> Self {
        fields["schemaVersion"] = oci_spec::image::SCHEMA_VERSION.into();
        fields["mediaType"] = media_type.into();
        Self::parse(fields.to_string().into(), None).expect("the fields are those of a manifest")
    }

    /// Returns its entry in an index.
    pub fn descriptor(&self, platform: Option<Platform>) -> Descriptor {
        Descriptor { platform, ..Descriptor::new(&self.content_type, self.digest, self.content.len() as u64) }
    }
}

impl Deref for Document {
    type Target = Manifest;

    fn deref(&self) -> &Manifest {
        &self.manifest
    }
}

pub(crate) fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use oci_spec::image::{ImageIndex, ImageManifest, MediaType};

    use super::*;
    use crate::media_type::{OCI_CONFIG, OCI_LAYER_GZIP};

    #[test]
    fn missing_and_null_fields_are_accepted() {
        let entry = json!({"digest": Digest::of(b""), "annotations": null, "urls": null, "platform": {"os": null}});
        let index = json!({"schemaVersion": 2, "manifests": [entry], "layers": null, "annotations": null});

        let parse = |content_type| Document::parse(index.to_string().into(), content_type).unwrap().content_type;
        assert_eq!([None, Some("text/plain"), Some(DOCKER_INDEX)].map(parse), [OCI_INDEX, OCI_INDEX, DOCKER_INDEX]);
    }

    #[test]
    fn created_documents_follow_the_specification_and_have_sorted_keys() {
        let layer = Descriptor::of(OCI_LAYER_GZIP, b"layer");
        let image = Document::image(&Descriptor::of(OCI_CONFIG, b"{}"), &[layer], &BTreeMap::new());
        let index = Document::index(&[image.descriptor(Some(Platform::linux("arm64")))], &BTreeMap::new());

        let strict = ImageManifest::from_reader(&image.content[..]).unwrap();
        assert_eq!(strict.config().media_type(), &MediaType::ImageConfig);
        assert_eq!(strict.layers()[0].media_type(), &MediaType::ImageLayerGzip);
        assert_eq!(ImageIndex::from_reader(&index.content[..]).unwrap().media_type(), &Some(MediaType::ImageIndex));

        let entry = format!(
            r#"{{"digest":"{}","mediaType":"{OCI_MANIFEST}","platform":{{"architecture":"arm64","os":"linux"}},"size":{}}}"#,
            image.digest,
            image.content.len()
        );
        assert_eq!(index.content, format!(r#"{{"manifests":[{entry}],"mediaType":"{OCI_INDEX}","schemaVersion":2}}"#));
        assert!(image.content.starts_with(br#"{"annotations":{},"config":{"digest":"#));
    }
}
