//! Imports images from files: a bare Wasm binary, a Spin application, an OCI image layout, or a `docker save` archive.

mod contents;
mod extract;

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use serde::Deserialize;

use self::contents::Contents;
pub use self::extract::ExtractedImage;
use crate::{
    ImageError, ImageRecord, Store,
    blobs::{Blobs, Digest},
    layout::{self, Format, ImagePlan, WASM_LAYER, detect_format},
    manifest::{DOCKER_CONFIG, Descriptor, INDEX_DEPTH_MAX, Manifest, OCI_MANIFEST},
    package::{self, Artifact, Blob},
    reference,
    store::{Lease, Names, NewImage, PROGRAM_BYTES_MAX, normalize, run_blocking},
};

/// Media type of a layer in a Docker archive. These layers are never compressed.
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";

/// An image in a Docker archive's `manifest.json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Vec<String>,
}

impl Store {
    /// Imports the images in `file`.
    ///
    /// `file` is a `.wasm` binary or a Spin manifest (see [`package`]), an OCI image layout (a directory or an
    /// optionally compressed tar archive), or a `docker save` archive. With `name`, one image is imported under that
    /// name: if the file holds several, the one with that name or else the one for this node's platform. Without
    /// `name`, every image keeps the name it has in the archive.
    ///
    /// # Errors
    /// Fails if the format is not recognized, a digest does not match, or this node cannot run the image.
    pub async fn import(&self, file: &Path, name: Option<&str>) -> Result<Vec<ImageRecord>, ImageError> {
        if package::spin_manifest(file).is_some() {
            return Ok(vec![self.import_spin(file, name).await?]);
        }
        if file.is_dir() {
            return self.import_images(file, name).await;
        }

        let mut header = [0; 8];
        let length =
            File::open(file).and_then(|mut file| file.read(&mut header)).map_err(ImageError::io("open", file))?;
        match detect_format(&header[..length]) {
            Some(format) => Ok(vec![self.import_program(file, format, name).await?]),
            None if header.starts_with(b"\0asm") => Err(ImageError::InvalidWasm {
                image: name.unwrap_or(&file.display().to_string()).to_owned(),
                problem: "not a module or component of a known version".to_owned(),
            }),
            None => self.import_images(file, name).await,
        }
    }

    async fn import_program(&self, file: &Path, format: Format, name: Option<&str>) -> Result<ImageRecord, ImageError> {
        let name = require_name(file, name)?;
        let mut source = File::open(file).map_err(ImageError::io("open", file))?;
        let mut lease = self.lease();
        let program = self.blobs.put_from(&mut source, None, PROGRAM_BYTES_MAX)?;
        lease.add(&program);

        let (config, manifest) = package::wrap_binary(format, descriptor(&self.blobs, WASM_LAYER, &program)?);
        self.import_packaged(name, &manifest, &config, &mut lease).await
    }

    async fn import_spin(&self, file: &Path, name: Option<&str>) -> Result<ImageRecord, ImageError> {
        let name = require_name(file, name)?;
        let mut lease = self.lease();
        let (manifest, config) = run_blocking(|| {
            let artifact = Artifact::from_path(file)?;
            for layer in &artifact.layers {
                lease.add(&layer.digest);
                self.blobs.put(&layer.content)?;
            }
            Ok::<_, ImageError>((artifact.manifest, artifact.config))
        })?;
        self.import_packaged(name, &manifest, &config, &mut lease).await
    }

    /// Adds an artifact from [`package`] whose layers are in the store already.
    async fn import_packaged(
        &self,
        name: &str,
        manifest: &Blob,
        config: &Blob,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        lease.add(&config.digest);
        self.blobs.put(&config.content)?;
        let parsed: Manifest = serde_json::from_slice(&manifest.content).expect("it was serialized from this type");
        let names = Names { imported: true, ..Names::new(&reference::parse(name)?, &manifest.digest) };
        let new_image = NewImage { image: name, manifest: &parsed, bytes: &manifest.content, names };
        self.add_imported(new_image, &config.content, lease).await
    }

    async fn import_images(&self, file: &Path, name: Option<&str>) -> Result<Vec<ImageRecord>, ImageError> {
        let mut lease = self.lease();
        let contents = run_blocking(|| Contents::read(file, &self.blobs, &mut |digest| lease.add(digest)))?;
        let invalid = |problem: String| ImageError::Archive { file: file.to_owned(), problem };
        let mut records = Vec::new();
        if let Some(index) = &contents.index {
            let index: Manifest =
                serde_json::from_slice(index).map_err(|error| invalid(format!("index.json: {error}")))?;
            for (name, entry) in select_oci_images(&index, name).map_err(invalid)? {
                records.push(self.import_entry(&name, entry, &mut lease).await?);
            }
        } else if let Some(images) = &contents.docker {
            let images: Vec<DockerImage> =
                serde_json::from_slice(images).map_err(|error| invalid(format!("manifest.json: {error}")))?;
            for (name, image) in select_docker_images(&images, name).map_err(invalid)? {
                records.push(self.import_docker(&name, image, &contents, &mut lease).await?);
            }
        } else {
            return Err(invalid("no image found: neither index.json nor manifest.json exists".to_owned()));
        }

        Ok(records)
    }

    /// Imports one entry of an OCI layout's index, following nested indexes.
    async fn import_entry(
        &self,
        name: &str,
        entry: &Descriptor,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let entry_digest = Digest::parse(&entry.digest)?;
        let names = Names { imported: true, ..Names::new(&reference::parse(name)?, &entry_digest) };
        let mut digest = entry_digest;
        for _ in 0..INDEX_DEPTH_MAX {
            let bytes = self.read_archived(name, &digest)?;
            let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| ImageError::Layout {
                image: name.to_owned(),
                problem: format!("manifest {digest}: {error}"),
            })?;
            if manifest.is_index() {
                digest = manifest.select_digest(name)?;
                continue;
            }

            let config = match &manifest.config {
                Some(config) => self.read_archived(name, &Digest::parse(&config.digest)?)?,
                None => Vec::new(),
            };
            let new_image = NewImage { image: name, manifest: &manifest, bytes: &bytes, names };
            return self.add_imported(new_image, &config, lease).await;
        }

        Err(ImageError::Layout { image: name.to_owned(), problem: "image indexes are nested too deeply".to_owned() })
    }

    /// Imports one image of a Docker archive.
    async fn import_docker(
        &self,
        name: &str,
        image: &DockerImage,
        contents: &Contents,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let (manifest, config) = docker_manifest(&self.blobs, name, image, contents)?;
        let bytes = serde_json::to_vec(&manifest).expect("serialization is infallible");
        let names = Names { imported: true, ..Names::new(&reference::parse(name)?, &Digest::of(&bytes)) };
        let new_image = NewImage { image: name, manifest: &manifest, bytes: &bytes, names };
        self.add_imported(new_image, &self.blobs.read(config)?, lease).await
    }

    /// Adds an image whose blobs are all in the store already.
    async fn add_imported(
        &self,
        new_image: NewImage<'_>,
        config: &[u8],
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let image = new_image.image;
        let missing = |layer: &str| ImageError::Layout {
            image: image.to_owned(),
            problem: format!("layer {layer} is not in the archive"),
        };

        match layout::plan(image, new_image.manifest, config)? {
            ImagePlan::Linux(plan) => {
                for layer in plan.layers.iter().filter(|layer| !self.layers.has(&layer.chain)) {
                    if !self.blobs.has(&Digest::parse(&layer.packed.digest)?) {
                        return Err(missing(&layer.packed.digest));
                    }
                }
                self.add_linux(new_image, plan, &self.blobs, lease).await
            }
            ImagePlan::Wasm(plan) => {
                for layer in &plan.layers {
                    let length = fs::metadata(self.blobs.path(layer)).map_err(|_| missing(layer.as_str()))?.len();
                    if length > PROGRAM_BYTES_MAX {
                        let subject = format!("layer {layer} of {image}");
                        return Err(ImageError::TooLarge { subject, limit: PROGRAM_BYTES_MAX });
                    }
                }

                let name = reference::parse(image)?.whole();
                let lock = self.lock_for(&name);
                let _importing = lock.lock().await;
                let tracker = self.track_progress(&name);
                self.add_wasm(new_image, plan, lease, &tracker.progress()).await
            }
        }
    }

    /// Reads a manifest or config blob that came with the archive.
    fn read_archived(&self, image: &str, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        if !self.blobs.has(digest) {
            let problem = format!("{digest} is not in the archive");
            return Err(ImageError::Layout { image: image.to_owned(), problem });
        }
        self.blobs.read(digest)
    }
}

fn descriptor(blobs: &Blobs, media_type: &str, digest: &Digest) -> Result<Descriptor, ImageError> {
    let path = blobs.path(digest);
    let size = fs::metadata(&path).map_err(ImageError::io("read", &path))?.len();
    Ok(Descriptor { media_type: media_type.to_owned(), digest: digest.to_string(), size, ..Descriptor::default() })
}

/// Synthesizes the OCI manifest that a Docker archive lacks. Also returns the digest of the config.
fn docker_manifest<'a>(
    blobs: &Blobs,
    name: &str,
    image: &DockerImage,
    contents: &'a Contents,
) -> Result<(Manifest, &'a Digest), ImageError> {
    let find = |path: &str| {
        let problem = || format!("{path:?} is not in the archive");
        contents.find(path).ok_or_else(|| ImageError::Layout { image: name.to_owned(), problem: problem() })
    };
    let config = find(&image.config)?;
    let layers = image.layers.iter().map(|layer| descriptor(blobs, DOCKER_LAYER, find(layer)?));
    let manifest = Manifest {
        schema_version: 2,
        media_type: Some(OCI_MANIFEST.to_owned()),
        config: Some(descriptor(blobs, DOCKER_CONFIG, config)?),
        layers: layers.collect::<Result<_, _>>()?,
        ..Manifest::default()
    };
    Ok((manifest, config))
}

fn require_name<'a>(file: &Path, name: Option<&'a str>) -> Result<&'a str, ImageError> {
    let problem = || "the file has no image name; set one with --name".to_owned();
    name.ok_or_else(|| ImageError::Archive { file: file.to_owned(), problem: problem() })
}

/// Selects the index entries to import and pairs each with its image name.
fn select_oci_images<'a>(index: &'a Manifest, name: Option<&str>) -> Result<Vec<(String, &'a Descriptor)>, String> {
    let embedded_name = |entry: &Descriptor| {
        let names = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
        names.iter().find_map(|key| entry.annotations.get(*key).filter(|name| name.contains('/'))).cloned()
    };

    let Some(name) = name else {
        let entries = index.manifests.iter().map(|entry| {
            let name = embedded_name(entry)
                .ok_or_else(|| format!("image {} has no name in the archive; set one with --name", entry.digest));
            Ok((name?, entry))
        });
        return match entries.collect::<Result<Vec<_>, String>>()? {
            none if none.is_empty() => Err("index.json lists no image".to_owned()),
            all => Ok(all),
        };
    };
    let wanted = normalize(name).ok();
    let matching = index
        .manifests
        .iter()
        .find(|entry| embedded_name(entry).and_then(|embedded_name| normalize(&embedded_name).ok()) == wanted);

    // A name refers to a single image, so pick this node's platform from a multi-platform index.
    match matching.or_else(|| index.select()) {
        Some(entry) => Ok(vec![(name.to_owned(), entry)]),
        None => Err("index.json lists no image for this node".to_owned()),
    }
}

/// Like [`select_oci_images`], for a Docker archive.
fn select_docker_images<'a>(
    images: &'a [DockerImage],
    name: Option<&str>,
) -> Result<Vec<(String, &'a DockerImage)>, String> {
    let tags = |image: &'a DockerImage| image.repo_tags.iter().flatten();
    let Some(name) = name else {
        let all: Vec<_> = images.iter().flat_map(|image| tags(image).map(move |tag| (tag.clone(), image))).collect();
        return if all.is_empty() {
            Err("no image has a name in the archive; set one with --name".to_owned())
        } else {
            Ok(all)
        };
    };
    let wanted = normalize(name).ok();
    let is_wanted = |image: &&DockerImage| {
        image.repo_tags.iter().flatten().any(|tag| normalize(tag).ok().is_some_and(|tag| Some(tag) == wanted))
    };
    match (images, images.iter().find(is_wanted)) {
        (_, Some(image)) | ([image], None) => Ok(vec![(name.to_owned(), image)]),
        (_, None) => Err(format!("the archive has {} images and none is named {name}", images.len())),
    }
}
