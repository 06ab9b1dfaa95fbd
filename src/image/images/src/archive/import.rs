//! Imports images from files: a bare Wasm binary, a Spin application, an OCI image layout, or a `docker save` archive.

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use component_base::blocking;
use image_reference::Reference;
use oci::{Descriptor, Digest, INDEX_DEPTH_MAX, Manifest};

use super::{
    ArchiveError,
    contents::{Contents, Listing, descriptor},
    selection, signatures,
};
use crate::{
    ImageError, ImageRecord, RemoteSources, Store,
    files::PROGRAM_BYTES_MAX,
    layout::{self, Format, ImagePlan, WASM_LAYER, detect_format},
    package::{self, Artifact, Blob},
    store::{Lease, Names, NewImage},
};

const WASM_MAGIC: &[u8] = b"\0asm";

impl Store {
    /// Imports one image as `name`.
    ///
    /// `file` is a `.wasm` binary or a Spin manifest (see [`package`]), an OCI image layout (a directory or an
    /// optionally compressed tar archive), or a `docker save` archive. An archive with several images must have one
    /// with that name.
    ///
    /// # Errors
    /// Fails if the format is not recognized, a digest does not match, a required signature is missing, or this node
    /// cannot run the image.
    pub async fn import(&self, file: &Path, name: &str) -> Result<ImageRecord, ImageError> {
        let reference: Reference = name.parse()?;
        if package::spin_manifest(file).is_some() {
            return self.import_spin(file, name).await;
        }

        let header = read_header(file)?;
        if let Some(format) = detect_format(&header) {
            return self.import_program(file, format, name).await;
        }
        if header.starts_with(WASM_MAGIC) {
            let problem = "not a module or component of a known version".to_owned();
            return Err(ImageError::InvalidWasm { image: name.to_owned(), problem });
        }

        let mut lease = self.lease();
        let listing = self.read_archive(file, &mut lease).map_err(|error| self.report_altered(name, error))?;
        let entry = selection::named(&listing.entries, &reference).map_err(ImageError::archive(file))?;
        self.import_entry(name, entry, &listing, &mut lease).await
    }

    /// Imports every image that has a name in the archive `file`. Returns the normalized names with the image IDs.
    ///
    /// # Errors
    /// Fails like [`Self::import`]. An invalid image does not prevent the import of the others, and the error lists
    /// both.
    pub async fn import_all(&self, file: &Path) -> Result<Vec<(String, Digest)>, ImageError> {
        if package::spin_manifest(file).is_some() || read_header(file)?.starts_with(WASM_MAGIC) {
            return Err(ImageError::archive(file)(ArchiveError::UnnamedFile));
        }

        let mut lease = self.lease();
        let listing = self.read_archive(file, &mut lease)?;
        let mut imported = Vec::new();
        let mut failures = Vec::new();
        for (name, entry) in selection::all(&listing.entries).map_err(ImageError::archive(file))? {
            match entry {
                Ok(entry) => match self.import_entry(&name, entry, &listing, &mut lease).await {
                    Ok(record) => imported.push((name, record.id)),
                    // A fault of this node, such as a full disk, would fail the remaining images too.
                    Err(error @ (ImageError::Io { .. } | ImageError::Compile { .. })) => return Err(error),
                    Err(error) => failures.push(error.into()),
                },
                Err(error) => failures.push(error),
            }
        }
        if failures.is_empty() {
            return Ok(imported);
        }

        let imported = imported.into_iter().map(|(name, _)| name).collect();
        Err(ImageError::archive(file)(ArchiveError::Partial { failures, imported }))
    }

    async fn import_program(&self, file: &Path, format: Format, name: &str) -> Result<ImageRecord, ImageError> {
        let mut source = File::open(file).map_err(ImageError::io("open", file))?;
        let mut lease = self.lease();
        let program = self.blobs.put_from(&mut source, None, PROGRAM_BYTES_MAX)?;
        lease.add(&program);

        let (config, manifest) = package::wrap_binary(format, descriptor(&self.blobs, WASM_LAYER, &program)?);
        self.import_packaged(name, &manifest, &config, &mut lease).await
    }

    async fn import_spin(&self, file: &Path, name: &str) -> Result<ImageRecord, ImageError> {
        let mut lease = self.lease();
        let (manifest, config) = blocking::in_place(|| {
            let registries = self.config.registries.clone();
            let blobs = Some(self.blobs.dir().to_owned());
            let remote = RemoteSources { blobs, registries, ..RemoteSources::default() };
            let artifact = Artifact::with_sources(file, &remote)?;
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
        let signatures = self.admit(&manifest.digest, Vec::new()).map_err(|problem| problem.of(name))?;
        let names = Names { imported: true, signatures, ..Names::new(&name.parse()?, &manifest.digest) };
        let new_image = NewImage { image: name, manifest: &parsed, bytes: &manifest.content, names };
        self.add_imported(new_image, &config.content, lease).await
    }

    /// Copies an archive's blobs into the store, and lists its images.
    fn read_archive(&self, file: &Path, lease: &mut Lease<'_>) -> Result<Listing, ImageError> {
        blocking::in_place(|| Contents::read(file, &self.blobs, &mut |digest| lease.add(digest)))
    }

    /// Imports one entry of an archive's index, following nested indexes.
    async fn import_entry(
        &self,
        name: &str,
        entry: &Descriptor,
        listing: &Listing,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let mut names = Names { imported: true, ..Names::new(&name.parse()?, &entry.digest) };
        let mut digest = entry.digest;
        let mut subjects = Vec::new();
        for _ in 0..INDEX_DEPTH_MAX {
            subjects.push(digest);
            let bytes = self.read_archived(name, &digest)?;
            let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| ImageError::Layout {
                image: name.to_owned(),
                problem: format!("manifest {digest}: {error}"),
            })?;
            if manifest.is_index() {
                digest = layout::select_entry(name, &manifest.manifests)?;
                continue;
            }

            // They are stored even if the node has no keys, because no registry may have them when it gets some.
            let found = signatures::read(&listing.attachments, &subjects, &self.blobs);
            names.signatures = self.admit(&digest, found).map_err(|problem| problem.of(name))?;

            let config = match &manifest.config {
                Some(config) => self.read_archived(name, &config.digest)?,
                None => Vec::new(),
            };
            let new_image = NewImage { image: name, manifest: &manifest, bytes: &bytes, names };
            return self.add_imported(new_image, &config, lease).await;
        }

        Err(ImageError::Layout { image: name.to_owned(), problem: "image indexes are nested too deeply".to_owned() })
    }

    /// Adds an image whose blobs are all in the store already.
    async fn add_imported(
        &self,
        new_image: NewImage<'_>,
        config: &[u8],
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let image = new_image.image;
        let missing = |layer: &Digest| ImageError::Layout {
            image: image.to_owned(),
            problem: format!("layer {layer} is not in the archive"),
        };

        match layout::plan(image, new_image.manifest, config)? {
            ImagePlan::Linux(plan) => {
                for layer in plan.layers.iter().filter(|layer| !self.has_layer(&layer.chain)) {
                    if !self.blobs.has(&layer.packed.digest) {
                        return Err(missing(&layer.packed.digest));
                    }
                }
                self.add_linux(new_image, plan, &self.blobs, lease).await
            }
            ImagePlan::Wasm(plan) => {
                for layer in &plan.layers {
                    let length = fs::metadata(self.blobs.path(layer)).map_err(|_| missing(layer))?.len();
                    if length > PROGRAM_BYTES_MAX {
                        let subject = format!("layer {layer} of {image}");
                        return Err(ImageError::TooLarge { subject, limit: PROGRAM_BYTES_MAX });
                    }
                }

                let name = image.parse::<Reference>()?.to_string();
                let lock = self.locks.get(&name);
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

/// Returns the first bytes of a file, which identify a Wasm binary. A directory has none.
fn read_header(file: &Path) -> Result<Vec<u8>, ImageError> {
    let mut header = Vec::new();
    if !file.is_dir() {
        File::open(file)
            .and_then(|file| file.take(8).read_to_end(&mut header))
            .map_err(ImageError::io("open", file))?;
    }
    Ok(header)
}
