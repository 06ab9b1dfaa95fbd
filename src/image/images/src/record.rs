//! The per-image entries of the store index.

use std::collections::{BTreeMap, BTreeSet};

use oci::Digest;
use serde::{Deserialize, Serialize};

use crate::{Signature, linux::LinuxRecord};

/// An image on this node. Its names can move to another image, but its content never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// The manifest digest, used as the image ID.
    pub id: Digest,
    /// Names with a tag, for example `ghcr.io/acme/shop:v1`.
    pub tags: BTreeSet<String>,
    /// Names with a digest, for example `ghcr.io/acme/shop@sha256:…`.
    pub digests: BTreeSet<String>,
    /// Disk usage in bytes, including content shared with other images.
    pub size: u64,
    /// The artifact's layout.
    pub layout: Layout,
    /// The digest of the Wasm binary that runs by default. See [`crate::Entry`] for Wasm images without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<Digest>,
    /// The default `argv[0]` of the Wasm binary.
    #[serde(default)]
    pub program_name: String,
    /// The digest of the locked Spin application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spin: Option<Digest>,
    /// Set for an image with static assets, in place of `program` and `spin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assets: Option<Box<AssetsRecord>>,
    /// The Wasm binaries among the image's files, by absolute path. Earlier releases did not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modules: Option<BTreeMap<String, Digest>>,
    /// Set for Linux images. See [`crate::LinuxImage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linux: Option<LinuxRecord>,
    /// The blobs that the image references. They become garbage when no image references them.
    pub blobs: BTreeSet<Digest>,
    /// Whether a Wasm image has files for the guest's root directory.
    #[serde(default)]
    pub has_files: bool,
    /// Arguments that precede `cmd`. Empty for artifacts without an entrypoint.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    /// Default arguments.
    #[serde(default)]
    pub cmd: Vec<String>,
    /// Environment variables, as `NAME=value`.
    #[serde(default)]
    pub env: Vec<String>,
    /// The working directory. Empty means `/`.
    #[serde(default)]
    pub working_dir: String,
    /// The image's `USER`. It has no effect on a Wasm guest but is still reported.
    #[serde(default)]
    pub user: String,
    /// When the image was added to this node, in Unix seconds.
    pub since: i64,
    /// Whether the image was imported from a file, in which case no registry may have it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub imported: bool,
    /// The names that an import, and not a pull, gave to this image: tags, and digests that were imported without a
    /// tag.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub imported_tags: BTreeSet<String>,
    /// The image's cosign signatures, by any key. See [`crate::Store::verify`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signatures: Vec<Signature>,
}

/// The static assets of an image, and the code that runs beside them. After a downgrade, a release that cannot serve
/// the assets finds no code in the record, and so rejects the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssetsRecord {
    /// The digest of the [assets layer](crate::assets).
    pub layer: Digest,
    /// See [`ImageRecord::program`].
    pub program: Option<Digest>,
    /// See [`ImageRecord::spin`].
    pub spin: Option<Digest>,
}

impl ImageRecord {
    /// Returns the digest of the default binary, with or without assets.
    pub(crate) fn binary(&self) -> Option<&Digest> {
        self.assets.as_ref().map_or(&self.program, |assets| &assets.program).as_ref()
    }

    /// Returns the digest of the locked Spin application, with or without assets.
    pub(crate) fn locked_app(&self) -> Option<&Digest> {
        self.assets.as_ref().map_or(&self.spin, |assets| &assets.spin).as_ref()
    }

    /// Returns whether image garbage collection must skip the image. An imported image cannot be pulled again, so it is
    /// pinned until its tags move to another image. One that was imported by digest stays pinned.
    pub fn is_pinned(&self) -> bool {
        self.imported && !(self.tags.is_empty() && self.imported_tags.is_disjoint(&self.digests))
    }

    /// Returns the digests of the image's blobs and the chain IDs of its layers.
    pub(crate) fn content(&self) -> impl Iterator<Item = &Digest> {
        let layers = self.linux.iter().flat_map(|linux| &linux.layers);
        self.blobs.iter().chain(layers.map(|layer| &layer.chain))
    }
}

/// The supported artifact layouts: six for WebAssembly, and Linux images.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// Type 1: CNCF's Wasm OCI artifact.
    WasmArtifact,
    /// Type 2: a wasi/wasm image whose layer is the Wasm binary.
    WasiImage,
    /// Type 3: a Spin application.
    SpinApplication,
    /// Type 4: wasm-to-oci.
    WasmToOci,
    /// Type 5: solo.io's module image.
    ModuleImage,
    /// Type 6: a container image or ORAS artifact with Wasm binaries or a `spin.toml` among its files.
    Compat,
    /// A Linux container image.
    Linux,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_format_is_compatible_with_older_versions() {
        let digest = Digest::of(b"program");
        let text = format!(
            r#"{{"id": "{digest}", "tags": ["a.b/shop:v1"], "digests": [], "size": 7, "layout": "WasmArtifact",
            "program": "{digest}", "program_name": "shop", "blobs": ["{digest}"], "has_files": false,
            "entrypoint": [], "cmd": [], "env": [], "working_dir": "", "user": "", "since": 1}}"#
        );
        let record: ImageRecord = serde_json::from_str(&text).expect("a record");
        assert_eq!((record.program.as_ref(), &record.linux), (Some(&digest), &None));

        let again = serde_json::to_value(&record).expect("text");
        assert_eq!(
            again,
            serde_json::from_str::<serde_json::Value>(&text).expect("text"),
            "older versions must be able to read new records"
        );
    }
}
