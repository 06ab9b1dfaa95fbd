//! The manifests and configs of a Linux image.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use oci::{
    Content, Descriptor, Digest, Document, Payload, Platform,
    media_type::{DOCKER_LAYER, DOCKER_LAYER_GZIP, OCI_CONFIG, OCI_LAYER, OCI_LAYER_GZIP},
};
use serde_json::{Value, json};

use super::layer::Layer;
use crate::{Error, build::BuildError};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The image of one architecture.
pub struct Image {
    architecture: String,
    /// The `config` section of the image's config, which has the container's defaults.
    pub config: serde_json::Map<String, Value>,
    pub annotations: BTreeMap<&'static str, String>,
    /// Each with its media type.
    layers: Vec<(String, Layer)>,
}

impl Image {
    /// Returns an image without layers.
    pub fn empty(architecture: &str) -> Self {
        let architecture = architecture.to_owned();
        Self { architecture, config: serde_json::Map::new(), annotations: BTreeMap::new(), layers: Vec::new() }
    }

    /// Reads the one of `manifests` that is for `architecture`. Its blobs are in the OCI layout `dir`, and `name` is for errors.
    pub fn read<'a>(
        name: &str,
        manifests: impl IntoIterator<Item = &'a Document>,
        dir: &Path,
        architecture: &str,
    ) -> Result<Self, Error> {
        let image = manifests.into_iter().find_map(|manifest| Self::parse(manifest, dir, architecture));
        image.ok_or_else(|| BuildError::Settings(format!("{name} is not an image for linux/{architecture}")).into())
    }

    fn parse(manifest: &Document, dir: &Path, architecture: &str) -> Option<Self> {
        let config = fs::read(blob_path(dir, &manifest.config.as_ref()?.digest)).ok()?;
        let config: Value = serde_json::from_slice(&config).ok()?;
        if config["os"] != "linux" || config["architecture"] != architecture {
            return None;
        }

        let mut image = Self::empty(architecture);
        image.config = config["config"].as_object().cloned().unwrap_or_default();
        for (index, &Descriptor { ref media_type, digest, size, .. }) in manifest.layers.iter().enumerate() {
            let media_type = match media_type.as_str() {
                DOCKER_LAYER => OCI_LAYER,
                DOCKER_LAYER_GZIP => OCI_LAYER_GZIP,
                other => other,
            };
            let diff_id = Digest::parse(config["rootfs"]["diff_ids"][index].as_str()?).ok()?;
            image.layers.push((media_type.to_owned(), Layer { digest, diff_id, size, path: blob_path(dir, &digest) }));
        }
        Some(image)
    }

    pub fn push(&mut self, layer: Layer) {
        self.layers.push((OCI_LAYER_GZIP.to_owned(), layer));
    }

    /// Lists the files of the layers, from the lowest.
    pub fn layer_paths(&self) -> impl DoubleEndedIterator<Item = &Path> {
        self.layers.iter().map(|(_, layer)| layer.path.as_path())
    }

    /// Sets a field of [`Self::config`].
    pub fn set(&mut self, field: &str, value: impl Into<Value>) {
        self.config.insert(field.to_owned(), value.into());
    }

    pub fn env(&self, name: &str) -> Option<&str> {
        self.variables().find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='))
    }

    pub fn set_env(&mut self, name: &str, value: &str) {
        let prefix = format!("{name}=");
        let others = self.variables().filter(|variable| !variable.starts_with(&prefix)).map(str::to_owned);
        let variables = Vec::from_iter(others.chain([format!("{prefix}{value}")]));
        self.set("Env", variables);
    }

    /// Puts `dir` at the start of `PATH`.
    pub fn prepend_path(&mut self, dir: &str) {
        let path = format!("{dir}:{}", self.env("PATH").unwrap_or(DEFAULT_PATH));
        self.set_env("PATH", &path);
    }

    fn variables(&self) -> impl Iterator<Item = &str> {
        self.config.get("Env").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    }
}

/// Combines images into an index.
pub fn index(images: Vec<Image>) -> Payload {
    let mut entries = Vec::new();
    let mut manifests = Vec::new();
    let mut blobs = BTreeMap::new();
    for Image { architecture, config, annotations, layers } in images {
        let diff_ids = Vec::from_iter(layers.iter().map(|(_, layer)| layer.diff_id));
        let rootfs = json!({"type": "layers", "diff_ids": diff_ids});
        let content =
            json!({"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}).to_string();
        let config = Descriptor::of(OCI_CONFIG, content.as_bytes());
        blobs.insert(config.digest, Content::Memory(content.into()));

        let mut descriptors = Vec::new();
        for (media_type, Layer { digest, size, path, .. }) in layers {
            blobs.insert(digest, Content::File(path));
            descriptors.push(Descriptor::new(&media_type, digest, size));
        }

        let manifest = Document::image(&config, &descriptors, &annotations);
        entries.push(manifest.descriptor(Some(Platform::linux(&architecture))));
        manifests.push(manifest);
    }
    Payload::new(Document::index(&entries, &BTreeMap::new()), manifests, blobs)
}

/// Replaces `dir` with an OCI layout of `image`, which `coracle image push` and other tools read.
pub fn write_layout(image: &Payload, dir: &Path) -> io::Result<()> {
    fs_utils::ignore_not_found(fs::remove_dir_all(dir))?;
    fs::create_dir_all(dir.join("blobs/sha256"))?;

    for (digest, content) in &image.blobs {
        let path = blob_path(dir, digest);
        match content {
            Content::Memory(content) => fs::write(path, content)?,
            Content::File(source) => fs::hard_link(source, &path).or_else(|_| fs::copy(source, &path).map(drop))?,
        }
    }
    for manifest in image.manifests() {
        fs::write(blob_path(dir, &manifest.digest), &manifest.content)?;
    }

    fs::write(dir.join("oci-layout"), json!({"imageLayoutVersion": "1.0.0"}).to_string())?;
    fs::write(dir.join("index.json"), Document::index(&[image.root.descriptor(None)], &BTreeMap::new()).content)
}

fn blob_path(layout: &Path, digest: &Digest) -> PathBuf {
    layout.join("blobs/sha256").join(digest.hex())
}
