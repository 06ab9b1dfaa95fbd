//! The subset of OCI manifests, indexes and configs that the store uses. Unknown fields are ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ImageError, blobs::Digest, platform};

/// The media type of an OCI image manifest.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// The media type of an OCI image index.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// The media type of an OCI image's config.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub const EMPTY_CONFIG: &str = "application/vnd.oci.empty.v1+json";
pub const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";

/// Maximum nesting depth of image indexes.
pub const INDEX_DEPTH_MAX: usize = 4;

/// An OCI content descriptor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: String,
    #[serde(default)]
    pub size: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
}

/// The platform that a manifest targets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Platform {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// An image manifest or an image index. See [`Manifest::is_index`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub schema_version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Descriptor>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl Manifest {
    pub fn is_index(&self) -> bool {
        matches!(self.media_type.as_deref(), Some(OCI_INDEX | DOCKER_INDEX))
            || (self.config.is_none() && !self.manifests.is_empty())
    }

    /// Selects the best manifest of an index for this node: Wasm first, then Linux for this architecture, then one
    /// without a platform.
    pub fn select(&self) -> Option<&Descriptor> {
        let wasm = |entry: &&Descriptor| {
            entry.platform.as_ref().is_some_and(platform::is_wasm)
                || entry.artifact_type.as_deref().is_some_and(|kind| kind.contains("wasm"))
        };
        let linux = || {
            let ranked =
                self.manifests.iter().filter_map(|entry| Some((platform::rank(entry.platform.as_ref()?)?, entry)));
            ranked.min_by_key(|(rank, _)| *rank).map(|(_, entry)| entry)
        };
        let unspecified = || self.manifests.iter().find(|entry| entry.platform.is_none());
        self.manifests.iter().find(wasm).or_else(linux).or_else(unspecified)
    }

    /// Returns the digest of the selected manifest, or an error that lists the available platforms.
    pub fn select_digest(&self, image: &str) -> Result<Digest, ImageError> {
        match self.select() {
            Some(entry) => Digest::parse(&entry.digest),
            None => Err(ImageError::Layout {
                image: image.to_owned(),
                problem: format!(
                    "built for {}, but this node is {}",
                    platform::available(&self.manifests),
                    platform::host()
                ),
            }),
        }
    }
}

/// An OCI image config. An artifact's config has few or none of these fields.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct ImageConfig {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub variant: String,
    #[serde(default)]
    pub config: Option<ContainerDefaults>,
    #[serde(default)]
    pub rootfs: Option<RootFs>,
    #[serde(default)]
    pub history: Option<Vec<BuildStep>>,
}

/// An entry of an image's build history.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct BuildStep {
    pub created_by: Option<String>,
}

/// The diff IDs of an image's layers.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct RootFs {
    #[serde(default)]
    pub diff_ids: Option<Vec<String>>,
}

/// The `config` section of an OCI image config.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerDefaults {
    #[serde(default)]
    pub entrypoint: Option<Vec<String>>,
    #[serde(default)]
    pub cmd: Option<Vec<String>>,
    #[serde(default)]
    pub env: Option<Vec<String>>,
    #[serde(default)]
    pub working_dir: Option<String>,
    #[serde(default)]
    pub user: Option<String>,
    #[serde(default)]
    pub labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    pub stop_signal: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_prefers_wasm_manifest() {
        let index: Manifest = serde_json::from_str(
            r#"{"schemaVersion":2,"manifests":[
                {"digest":"a","platform":{"os":"linux","architecture":"amd64"}},
                {"digest":"b","platform":{"os":"wasi","architecture":"wasm"}},
                {"digest":"c","platform":{"os":"unknown","architecture":"unknown"}}]}"#,
        )
        .expect("an index");
        assert!(index.is_index());
        assert_eq!(index.select().map(|entry| entry.digest.as_str()), Some("b"));
    }

    #[test]
    fn index_without_wasm_selects_host_platform_only() {
        let here = platform::host();
        let (os, rest) = here.split_once('/').expect("an OS and an architecture");
        let architecture = rest.split('/').next().unwrap_or_default();
        let index = |own: &str| -> Manifest {
            let entry = |digest: &str, os: &str, architecture: &str| {
                let platform = serde_json::json!({"os": os, "architecture": architecture});
                serde_json::json!({"digest": digest, "platform": platform})
            };
            let entries = [entry("x", "unknown", "unknown"), entry("w", "windows", architecture), entry("a", os, own)];
            serde_json::from_value(serde_json::json!({"schemaVersion": 2, "manifests": entries})).expect("an index")
        };
        assert_eq!(index(architecture).select().map(|entry| entry.digest.as_str()), Some("a"));
        assert!(index("vax").select().is_none());
        assert_eq!(platform::available(&index("vax").manifests), format!("linux/vax, windows/{architecture}"));
    }
}
