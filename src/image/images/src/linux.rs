//! Linux images: derives the layer list and the container configuration from a manifest and its config.
//!
//! The config is untrusted. It must match this node's platform and list as many diff IDs as the manifest has layers.
//! The diff IDs themselves are verified during unpacking. This module does no I/O.

use std::path::PathBuf;

use fs_utils::DiskUsage;
use oci::{
    Descriptor, Digest, Manifest, Platform,
    media_type::{self, DOCKER_FOREIGN_LAYER, DOCKER_LAYER, OCI_FOREIGN_LAYER, OCI_LAYER},
};
use serde::{Deserialize, Serialize};

use crate::{
    ImageError, ImageRecord,
    blobs::require_sha256,
    image_config::{ContainerDefaults, ImageConfig},
};

/// Docker's limit. All layers must fit into the options of one mount syscall.
pub const LAYERS_MAX: usize = 128;

/// An unpacked Linux image, ready to be mounted as a container's root file system.
#[derive(Debug, Clone)]
pub struct LinuxImage {
    /// The image's entry in the store index.
    pub record: ImageRecord,
    /// The image's container defaults. They are untrusted: callers must validate users, paths and signals.
    pub config: LinuxConfig,
    /// The unpacked layers, lowest first. See [`crate::Store::mount_root`].
    pub layers: Vec<PathBuf>,
}

/// The container defaults from an image's config.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinuxConfig {
    /// The image's `ENTRYPOINT`.
    pub entrypoint: Vec<String>,
    /// The image's `CMD`: the entrypoint's arguments, or the command if there is no entrypoint.
    pub cmd: Vec<String>,
    /// Environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// `USER[:GROUP]`, by name or ID. Empty means root.
    pub user: String,
    /// The signal that stops the container. Defaults to `SIGTERM`.
    pub stop_signal: Option<String>,
}

/// The Linux-specific part of an [`ImageRecord`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinuxRecord {
    /// The layers, lowest first.
    pub layers: Vec<LayerRecord>,
    /// See [`LinuxConfig`].
    pub stop_signal: Option<String>,
}

/// An unpacked layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRecord {
    /// The OCI chain ID, which identifies the layer together with all layers below it.
    pub chain: Digest,
    /// The layer's disk usage.
    pub usage: DiskUsage,
}

impl LinuxConfig {
    /// Extracts the container defaults from an image's record.
    pub(crate) fn from_record(record: &ImageRecord, linux: &LinuxRecord) -> Self {
        Self {
            entrypoint: record.entrypoint.clone(),
            cmd: record.cmd.clone(),
            env: record.env.clone(),
            working_dir: record.working_dir.clone(),
            user: record.user.clone(),
            stop_signal: linux.stop_signal.clone(),
        }
    }
}

/// The import plan for a Linux image.
#[derive(Debug, Clone)]
pub struct LinuxPlan {
    /// The layers, lowest first.
    pub layers: Vec<PlannedLayer>,
    /// The container defaults.
    pub start: ContainerDefaults,
}

/// A layer to be unpacked.
#[derive(Debug, Clone)]
pub struct PlannedLayer {
    /// The descriptor of the compressed blob.
    pub packed: Descriptor,
    /// The diff ID: the digest of the uncompressed tar archive.
    pub diff: Digest,
    /// The chain ID. Unpacked layers are keyed by it instead of the diff ID, because implied directories inherit their
    /// metadata from lower layers.
    pub chain: Digest,
}

/// Plans the import of a Linux image from its manifest and config.
///
/// # Errors
/// Fails if the image is for another platform, a layer has an unknown media type, or the config and manifest disagree.
pub fn plan(image: &str, manifest: &Manifest, config: ImageConfig) -> Result<LinuxPlan, ImageError> {
    let problem = |problem: String| ImageError::Layout { image: image.to_owned(), problem };

    // Old images may omit the platform.
    let platform = config.platform;
    if !(platform.architecture.is_empty() && platform.is_linux()) && platform.rank().is_none() {
        return Err(problem(format!("built for {platform}, but this node is {}", Platform::host())));
    }

    if manifest.layers.len() > LAYERS_MAX {
        return Err(problem(format!("has {} layers, but at most {LAYERS_MAX} can be mounted", manifest.layers.len())));
    }

    let diffs = config.rootfs.and_then(|rootfs| rootfs.diff_ids).unwrap_or_default();
    if diffs.len() != manifest.layers.len() {
        return Err(problem(format!(
            "the config describes {} layers, but the manifest has {}",
            diffs.len(),
            manifest.layers.len()
        )));
    }

    let mut layers: Vec<PlannedLayer> = Vec::with_capacity(diffs.len());
    for (packed, diff) in manifest.layers.iter().zip(diffs) {
        if !is_layer(&packed.media_type) {
            return Err(problem(format!("layer {} has unknown media type {:?}", packed.digest, packed.media_type)));
        }
        let diff = require_sha256(Digest::parse(&diff)?)?;
        let chain = match layers.last() {
            None => diff,
            Some(below) => Digest::of(format!("{} {diff}", below.chain).as_bytes()),
        };
        layers.push(PlannedLayer { packed: packed.clone(), diff, chain });
    }

    Ok(LinuxPlan { layers, start: config.config.unwrap_or_default() })
}

/// Returns whether `media_type` is a tar layer. The compression is detected from the magic bytes, which is more
/// reliable.
fn is_layer(media_type: &str) -> bool {
    matches!(media_type::uncompressed(media_type), OCI_LAYER | OCI_FOREIGN_LAYER | DOCKER_LAYER | DOCKER_FOREIGN_LAYER)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYER: &str = media_type::OCI_LAYER_GZIP;

    fn manifest(layers: &[&str]) -> Manifest {
        let layer = |kind: &&str| Descriptor::of(kind, b"packed");
        Manifest { schema_version: 2, layers: layers.iter().map(layer).collect(), ..Manifest::default() }
    }

    fn config(architecture: &str, os: &str, diffs: &[&str]) -> ImageConfig {
        let diffs: Vec<Digest> = diffs.iter().map(|text| Digest::of(text.as_bytes())).collect();
        let config = serde_json::json!({"architecture": architecture, "os": os, "rootfs": {"diff_ids": diffs}});
        serde_json::from_value(config).expect("a config")
    }

    fn plan_error(manifest: &Manifest, config: ImageConfig) -> String {
        plan("shop", manifest, config).expect_err("must be rejected").to_string()
    }

    #[test]
    fn chain_id_depends_on_lower_layers() {
        let planned =
            plan("i", &manifest(&[LAYER, LAYER, LAYER]), config("", "linux", &["a", "b", "b"])).expect("a plan");
        let [first, second, third] = planned.layers.as_slice() else { panic!("{planned:?}") };
        assert_eq!(first.chain, Digest::of(b"a"));
        assert_eq!(second.chain, Digest::of(format!("{} {}", Digest::of(b"a"), Digest::of(b"b")).as_bytes()));
        assert_eq!(second.diff, third.diff);
        assert_ne!(second.chain, third.chain);
    }

    #[test]
    fn unsupported_images_are_rejected_with_reason() {
        let foreign = plan_error(&manifest(&[LAYER]), config("s390y", "linux", &["a"]));
        assert!(foreign.contains("linux/s390y") && foreign.contains(&Platform::host().to_string()), "{foreign}");
        assert!(plan_error(&manifest(&[LAYER]), config("amd64", "windows", &["a"])).contains("windows/amd64"));
        assert!(plan_error(&manifest(&[LAYER]), config("", "", &[])).contains("describes 0 layers"));
        assert!(plan_error(&manifest(&["application/x"]), config("", "", &["a"])).contains("application/x"));
        assert!(plan_error(&manifest(&[&format!("{LAYER}+encrypted")]), config("", "", &["a"])).contains("+encrypted"));
        assert!(plan_error(&manifest(&[LAYER; LAYERS_MAX + 1]), config("", "", &[])).contains("129 layers"));
    }
}
