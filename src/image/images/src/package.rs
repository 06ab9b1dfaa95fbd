//! Packages a local Wasm binary or Spin application as an OCI artifact in memory.
//!
//! A binary becomes a CNCF Wasm OCI artifact, and an application gets the layout of `spin registry push`. The result
//! depends only on the content of the files, not on their location, owner or timestamps, or on the operating system.

mod asset_dir;
mod assets;
mod contents;
mod private_files;
mod restrictions;
#[cfg(all(test, unix))]
mod source_properties;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use oci::{
    Content, Descriptor, Digest, Document, Manifest, Payload,
    media_type::{EMPTY_CONFIG, OCI_CONFIG, OCI_MANIFEST},
};
use spin_app::{App, FileMount, Source};

pub use self::{
    assets::{Assets, AssetsError},
    contents::Contents,
    private_files::{IGNORE_FILE, Omission},
};
use crate::{
    ImageError, InspectError, Interface,
    files::{PROGRAM_BYTES_MAX, read_bounded},
    inspect,
    layout::{Format, SPIN_APPLICATION, SPIN_BUNDLE, WASM_CONFIG, WASM_CONTENT, WASM_LAYER, detect_format},
    spin::{self, AppDir, RemoteSources, SpinError},
};

/// The reason that a binary or Spin application cannot be packaged.
#[derive(Debug, thiserror::Error)]
pub enum PackageError {
    /// The path is a directory without a Spin manifest.
    #[error("the directory has no {}; name a .wasm file instead", spin::MANIFEST)]
    NoManifest,
    /// The file has no WebAssembly header.
    #[error("not a WebAssembly binary or a {}", spin::MANIFEST)]
    NotWasm,
    /// A binary is malformed.
    #[error(transparent)]
    Malformed(#[from] InspectError),
    /// A binary cannot be read, or a layer cannot be compressed.
    #[error(transparent)]
    Io(io::Error),
    /// The Spin application is invalid or incomplete.
    #[error(transparent)]
    Spin(#[from] SpinError),
    /// One component of a Spin application cannot be packaged.
    #[error("component {component:?}: {source}")]
    Component {
        /// The component ID.
        component: String,
        /// The cause.
        source: Box<PackageError>,
    },
    /// A component's file cannot be added to its layer.
    #[error("failed to pack {path}: {source}")]
    File {
        /// The host path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// This guest path cannot be represented in a locked application.
    #[error("file name {0:?} is not UTF-8")]
    FileName(PathBuf),
    /// A component's files exceed the size limit of a layer.
    #[error("its compressed files are larger than {PROGRAM_BYTES_MAX} bytes")]
    TooLarge,
    /// A file of [`Contents`] is malformed.
    #[error(transparent)]
    Contents(serde_json::Error),
    /// A directory of static files cannot be packaged.
    #[error(transparent)]
    Assets(AssetsError),
}

/// A complete OCI artifact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Artifact {
    /// The image manifest. Its digest is the image ID.
    pub manifest: Blob,
    /// The config.
    pub config: Blob,
    /// The layers, without duplicates.
    pub layers: Vec<Blob>,
    /// The imports and exports of the binary by its file name, or of each Spin component by its ID.
    pub interfaces: BTreeMap<String, Interface>,
    /// The Spin application, if the artifact is one.
    pub app: Option<App>,
    /// The host files that its code was built from or into. They never become static files.
    pub sources: Vec<PathBuf>,
    /// The host files that the components of a Spin application mount.
    pub mounted: Vec<PathBuf>,
    /// The URL paths of the static files.
    pub published: Vec<String>,
    /// The static files and directories that were left out and that a user may miss, by URL path.
    pub omitted: BTreeMap<String, Omission>,
    /// The lines of `_headers` and `_redirects` that do not apply, each as a sentence with the reason.
    pub skipped_rules: Vec<String>,
}

/// Content with its OCI descriptor fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    /// The OCI media type.
    pub media_type: &'static str,
    /// The digest of `content`.
    pub digest: Digest,
    /// The content.
    pub content: Bytes,
}

impl Blob {
    fn new(media_type: &'static str, content: impl Into<Bytes>) -> Self {
        let content = content.into();
        Self { media_type, digest: Digest::of(&content), content }
    }

    fn descriptor(&self) -> Descriptor {
        Descriptor::new(self.media_type, self.digest, self.content.len() as u64)
    }
}

impl Artifact {
    fn new(manifest: Blob, config: Blob, layers: Vec<Blob>, interfaces: BTreeMap<String, Interface>) -> Self {
        Self {
            manifest,
            config,
            layers,
            interfaces,
            app: None,
            sources: Vec::new(),
            mounted: Vec::new(),
            published: Vec::new(),
            omitted: BTreeMap::new(),
            skipped_rules: Vec::new(),
        }
    }

    /// Packages a Wasm binary, a file of [`Contents`], a Spin manifest (`*.toml`), or a directory with a `spin.toml`.
    /// Nothing is built.
    ///
    /// # Errors
    /// Fails if a file cannot be read or downloaded, a binary is malformed, or the manifest is invalid.
    pub fn from_path(path: &Path) -> Result<Self, ImageError> {
        Self::with_sources(path, &RemoteSources::of_user())
    }

    /// Like [`Self::from_path`], with other settings for downloads than the user's.
    ///
    /// # Errors
    /// Fails like [`Self::from_path`].
    pub fn with_sources(path: &Path, remote: &RemoteSources) -> Result<Self, ImageError> {
        if let Some(manifest) = spin_manifest(path) {
            return Self::from_spin(&manifest, remote).map_err(|source| ImageError::Package { file: manifest, source });
        }

        let artifact =
            if path.ends_with(Contents::FILE_NAME) { Self::from_contents(path) } else { Self::from_binary(path) };
        artifact.map_err(|source| ImageError::Package { file: path.to_owned(), source })
    }

    /// Wraps files that are not an image, each in a layer of `media_type`.
    pub fn from_files(artifact_type: &str, media_type: &'static str, files: Vec<Bytes>) -> Self {
        let config = Blob::new(EMPTY_CONFIG, "{}");
        let layers = Vec::from_iter(files.into_iter().map(|file| Blob::new(media_type, file)));
        let manifest = manifest_blob(Some(artifact_type), &config, layers.iter().map(Blob::descriptor).collect());
        Self::new(manifest, config, layers, BTreeMap::new())
    }

    /// Returns the blobs that a registry needs before it accepts the manifest.
    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    /// Returns the binary that has `name` in `interfaces`.
    pub fn binary(&self, name: &str) -> Option<&Blob> {
        let Some(app) = &self.app else { return self.layers.first() };
        let digest = app.component(name)?.source.location();
        self.layers.iter().find(|layer| layer.digest.to_string() == digest)
    }

    fn from_binary(path: &Path) -> Result<Self, PackageError> {
        if path.is_dir() {
            return Err(PackageError::NoManifest);
        }
        let (layer, interface) =
            binary_layer(read_bounded(path, PROGRAM_BYTES_MAX).map_err(PackageError::Io)?, WASM_LAYER)?;
        let (config, manifest) =
            wrap_binary(detect_format(&layer.content).unwrap_or(interface.format), layer.descriptor());
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let artifact = Self::new(manifest, config, vec![layer], BTreeMap::from([(name, interface)]));
        Ok(Self { sources: vec![path.to_owned()], ..artifact })
    }

    fn from_spin(manifest: &Path, remote: &RemoteSources) -> Result<Self, PackageError> {
        let parent = manifest.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        let mut dir = AppDir::local(parent);
        let mut app = dir.load(Path::new(manifest.file_name().unwrap_or_default()))?;

        let mut layers = Vec::new();
        let mut interfaces = BTreeMap::new();
        let mut sources = vec![manifest.to_owned()];
        let mut mounted = Vec::new();
        for component in &mut app.components {
            let failed = |source| PackageError::Component { component: component.id.clone(), source: Box::new(source) };
            let dependencies = component.dependencies.values().map(|dependency| &dependency.source);
            for source in dependencies.chain([&component.source]) {
                if let Source::Path(path) = source {
                    sources.push(parent.join(path));
                }
            }

            let composed = spin::compose(component, |source| dir.binary(source, remote))?;
            let (binary, interface) = binary_layer(composed, WASM_CONTENT).map_err(failed)?;
            let files = dir.files(component)?;
            mounted.extend(files.values().cloned());
            let (files, bundle) = bundle(files).map_err(failed)?;

            component.source = Source::Digest(binary.digest.to_string());
            component.files = files;
            component.dependencies.clear();
            interfaces.insert(component.id.clone(), interface);
            for layer in std::iter::once(binary).chain(bundle) {
                if !layers.iter().any(|known: &Blob| known.digest == layer.digest) {
                    layers.push(layer);
                }
            }
        }

        let locked = Blob::new(SPIN_APPLICATION, app.to_locked().map_err(SpinError::App)?);
        // Runtimes that identify an image by its config need the label to tell applications apart.
        let config = serde_json::json!({
            "architecture": "wasm",
            "os": "wasip1",
            "config": { "Labels": { "com.fermyon.spin.lockedAppDigest": locked.digest } },
            "rootfs": { "type": "layers", "diff_ids": [] },
        });
        let config = Blob::new(OCI_CONFIG, config.to_string());
        layers.push(locked);
        let manifest = manifest_blob(None, &config, layers.iter().map(Blob::descriptor).collect());
        Ok(Self { app: Some(app), sources, mounted, ..Self::new(manifest, config, layers, interfaces) })
    }
}

impl From<&Artifact> for Payload {
    fn from(artifact: &Artifact) -> Self {
        let root = Document::parse(artifact.manifest.content.clone(), None).expect("it was serialized from a manifest");
        let blobs = artifact.blobs().map(|blob| (blob.digest, Content::Memory(blob.content.clone())));
        Self::new(root, Vec::new(), blobs.collect())
    }
}

/// Returns the Spin manifest that `path` is or contains.
pub fn spin_manifest(path: &Path) -> Option<PathBuf> {
    if path.is_dir() {
        return Some(path.join(spin::MANIFEST)).filter(|manifest| manifest.exists());
    }
    path.extension().is_some_and(|extension| extension == "toml").then(|| path.to_owned())
}

/// Returns the config and manifest of the artifact whose only layer is a Wasm binary.
pub(crate) fn wrap_binary(format: Format, layer: Descriptor) -> (Blob, Blob) {
    let config = serde_json::json!({
        "architecture": "wasm",
        "os": match format { Format::Module => "wasip1", Format::Component => "wasip2" },
        "layerDigests": [layer.digest],
    });
    let config = Blob::new(WASM_CONFIG, config.to_string());
    let manifest = manifest_blob(None, &config, vec![layer]);
    (config, manifest)
}

fn manifest_blob(artifact_type: Option<&str>, config: &Blob, layers: Vec<Descriptor>) -> Blob {
    let manifest = Manifest {
        schema_version: 2,
        media_type: Some(OCI_MANIFEST.to_owned()),
        artifact_type: artifact_type.map(str::to_owned),
        config: Some(config.descriptor()),
        layers,
        ..Manifest::default()
    };
    Blob::new(OCI_MANIFEST, serde_json::to_vec(&manifest).expect("serialization is infallible"))
}

fn binary_layer(content: Vec<u8>, media_type: &'static str) -> Result<(Blob, Interface), PackageError> {
    if detect_format(&content).is_none() {
        return Err(PackageError::NotWasm);
    }
    let interface = inspect(&content)?;
    Ok((Blob::new(media_type, content), interface))
}

/// Packs one component's files, given by guest and host path, into a layer. There is no layer without files.
fn bundle(files: BTreeMap<PathBuf, PathBuf>) -> Result<(Vec<FileMount>, Option<Blob>), PackageError> {
    if files.is_empty() {
        return Ok((Vec::new(), None));
    }

    let mut named = Vec::new();
    for (guest, host) in files {
        // On Windows, `guest` has backslashes.
        let names: Option<Vec<&str>> = guest.iter().map(|name| name.to_str()).collect();
        named.push((names.ok_or_else(|| PackageError::FileName(guest.clone()))?.join("/"), host));
    }

    let mut mounts = Vec::new();
    let add_mount =
        |path, content: &[u8]| mounts.push(FileMount::Blob { path, digest: Digest::of(content).to_string() });
    let content = archive(named, add_mount)?;
    Ok((mounts, Some(Blob::new(SPIN_BUNDLE, content))))
}

/// Returns a compressed tar archive of files, given by guest and host path. `added` gets each path and its content.
fn archive(
    files: impl IntoIterator<Item = (String, PathBuf)>,
    mut added: impl FnMut(String, &[u8]),
) -> Result<Vec<u8>, PackageError> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (path, host) in files {
        let failed = |source| PackageError::File { path: host.clone(), source };
        let content = read_bounded(&host, PROGRAM_BYTES_MAX).map_err(failed)?;
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, &path, content.as_slice()).map_err(failed)?;
        added(path, &content);

        if archive.get_ref().get_ref().len() as u64 > PROGRAM_BYTES_MAX {
            return Err(PackageError::TooLarge);
        }
    }

    archive.into_inner().and_then(GzEncoder::finish).map_err(PackageError::Io)
}
