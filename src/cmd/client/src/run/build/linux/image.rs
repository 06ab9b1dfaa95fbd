//! The manifests and configs of a Linux image.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use images::{ExtractedImage, OCI_CONFIG, OCI_INDEX, OCI_MANIFEST, blobs::Digest};
use serde_json::{Value, json};

use super::layer::{self, Layer};
use crate::{CliError, run::BuildError};

/// Docker's media types of layers, and their OCI equivalents.
const LAYER_TYPES: [(&str, &str); 2] = [
    ("application/vnd.docker.image.rootfs.diff.tar.gzip", layer::MEDIA_TYPE),
    ("application/vnd.docker.image.rootfs.diff.tar", "application/vnd.oci.image.layer.v1.tar"),
];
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
    pub fn read(name: &str, manifests: &[Vec<u8>], dir: &Path, architecture: &str) -> Result<Self, CliError> {
        let image = manifests.iter().find_map(|manifest| Self::parse(manifest, dir, architecture));
        image.ok_or_else(|| BuildError::Settings(format!("{name} is not an image for linux/{architecture}")).into())
    }

    fn parse(manifest: &[u8], dir: &Path, architecture: &str) -> Option<Self> {
        let blob = |descriptor: &Value| Some(blob_path(dir, &Digest::parse(descriptor["digest"].as_str()?).ok()?));
        let manifest: Value = serde_json::from_slice(manifest).ok()?;
        let config: Value = serde_json::from_slice(&fs::read(blob(&manifest["config"])?).ok()?).ok()?;
        if config["os"] != "linux" || config["architecture"] != architecture {
            return None;
        }

        let mut image = Self::empty(architecture);
        image.config = config["config"].as_object().cloned().unwrap_or_default();
        for (index, descriptor) in manifest["layers"].as_array()?.iter().enumerate() {
            let media_type = descriptor["mediaType"].as_str()?;
            let converted = LAYER_TYPES.into_iter().find(|(docker, _)| *docker == media_type);
            let layer = Layer {
                digest: descriptor["digest"].as_str()?.to_owned(),
                diff_id: config["rootfs"]["diff_ids"][index].as_str()?.to_owned(),
                size: descriptor["size"].as_u64()?,
                path: blob(descriptor)?,
            };
            image.layers.push((converted.map_or(media_type, |(_, oci)| oci).to_owned(), layer));
        }
        Some(image)
    }

    pub fn push(&mut self, layer: Layer) {
        self.layers.push((layer::MEDIA_TYPE.to_owned(), layer));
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

/// Combines images into an index. Their configs are written into `scratch`.
pub fn index(images: Vec<Image>, scratch: &Path) -> Result<ExtractedImage, CliError> {
    let mut result = ExtractedImage::default();
    let mut entries = Vec::new();
    for Image { architecture, config, annotations, layers } in images {
        let diff_ids = Vec::from_iter(layers.iter().map(|(_, layer)| &layer.diff_id));
        let rootfs = json!({"type": "layers", "diff_ids": diff_ids});
        let config =
            json!({"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}).to_string();
        let config_path = scratch.join(format!("{architecture}.json"));
        fs::write(&config_path, &config).map_err(CliError::file(&config_path))?;
        result.blobs.insert(Digest::of(config.as_bytes()), config_path);

        let mut descriptors = Vec::new();
        for (media_type, Layer { digest, size, path, .. }) in layers {
            result.blobs.insert(Digest::parse(&digest)?, path);
            descriptors.push(json!({"mediaType": media_type, "digest": digest, "size": size}));
        }

        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor(OCI_CONFIG, config.as_bytes()),
            "layers": descriptors,
            "annotations": annotations,
        });
        let manifest = manifest.to_string().into_bytes();
        let mut entry = descriptor(OCI_MANIFEST, &manifest);
        entry["platform"] = json!({"architecture": architecture, "os": "linux"});
        entries.push(entry);
        result.manifests.push((OCI_MANIFEST.to_owned(), manifest));
    }

    result.manifests.push((OCI_INDEX.to_owned(), index_of(&entries)));
    Ok(result)
}

/// Replaces `dir` with an OCI layout of `image`, which `coracle image push` and other tools read.
pub fn write_layout(image: &ExtractedImage, dir: &Path) -> io::Result<()> {
    fs_utils::ignore_not_found(fs::remove_dir_all(dir))?;
    fs::create_dir_all(dir.join("blobs/sha256"))?;

    for (digest, source) in &image.blobs {
        let path = blob_path(dir, digest);
        fs::hard_link(source, &path).or_else(|_| fs::copy(source, &path).map(drop))?;
    }
    for (_, manifest) in &image.manifests {
        fs::write(blob_path(dir, &Digest::of(manifest)), manifest)?;
    }

    let root = image.manifests.last().map(|(media_type, manifest)| descriptor(media_type, manifest));
    fs::write(dir.join("oci-layout"), json!({"imageLayoutVersion": "1.0.0"}).to_string())?;
    fs::write(dir.join("index.json"), index_of(root.as_slice()))
}

fn index_of(entries: &[Value]) -> Vec<u8> {
    json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string().into_bytes()
}

fn descriptor(media_type: &str, content: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": Digest::of(content), "size": content.len()})
}

fn blob_path(layout: &Path, digest: &Digest) -> PathBuf {
    layout.join("blobs/sha256").join(digest.hex())
}
