//! Adds Wasm images to the store and resolves them to compiled code.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
};

use component_base::blocking;
use image_reference::Reference;
use oci::Digest;
use spin_app::App;

use super::{Lease, NewImage, Store, extract::Extractor, integrity::trees};
use crate::{
    AssetsRecord, Entry, ImageError, ImageRecord, Interface, Modules, Program, SpinComponent, SpinImage, WasmImage,
    assets,
    blobs::{Scratch, sync_dir},
    compile::CODE_BYTES_PER_WASM_BYTE,
    files, image_root, inspect,
    layout::WasmPlan,
    pull::Progress,
};

/// A stored Spin application and the binary of each component, by ID.
struct StoredApp {
    app: App,
    locked: Vec<u8>,
    binaries: BTreeMap<String, Digest>,
}

impl Store {
    /// Adds a Wasm image whose layers are all in the blob store.
    pub(crate) async fn add_wasm(
        &self,
        new_image: NewImage<'_>,
        mut plan: WasmPlan,
        lease: &mut Lease<'_>,
        progress: &Progress,
    ) -> Result<ImageRecord, ImageError> {
        let NewImage { image, manifest, bytes, names } = new_image;
        let id = Digest::of(bytes);
        lease.add(&id);
        if let Some(known) = self.lease_complete_image(&id, lease) {
            self.verify(image, &ImageRecord { signatures: names.signatures.clone(), ..known.clone() })?;
            self.prepare(image, known.clone(), progress).await?;
            return self.change(|index| index.insert(known, names));
        }

        self.blobs.put(bytes)?;
        let extracted = blocking::in_place(|| Extractor { store: self, image, lease: &mut *lease }.extract(&mut plan))?;
        let mut record = ImageRecord {
            id,
            tags: BTreeSet::new(),
            digests: BTreeSet::new(),
            size: 0,
            layout: plan.layout,
            program: extracted.program,
            program_name: extracted.program_name.unwrap_or_else(|| default_name(image, &plan)),
            spin: extracted.spin,
            assets: None,
            modules: extracted.files.as_ref().map(|_| extracted.modules),
            linux: None,
            blobs: plan.layers.into_iter().chain([id]).collect(),
            has_files: extracted.files.is_some(),
            entrypoint: plan.entrypoint,
            cmd: plan.cmd,
            env: plan.env,
            working_dir: plan.working_dir,
            user: plan.user,
            since: self.config.clock.now().as_second(),
            imported: names.imported,
            imported_tags: BTreeSet::new(),
            signatures: Vec::new(),
        };
        if let Some(layer) = plan.assets {
            blocking::in_place(|| self.check_assets(image, &layer))?;
            let assets = AssetsRecord { layer, program: record.program.take(), spin: record.spin.take() };
            record.assets = Some(Box::new(assets));
        }
        blocking::in_place(|| {
            move_into_place(extracted.files, &self.files_dir(&id))?;
            move_into_place(extracted.component_roots, &self.components_dir(&id))
        })?;

        self.check_space_for_code(image, &record)?;
        let usable = self.prepare(image, record.clone(), progress).await?.modules.paths();
        record.modules.iter_mut().for_each(|modules| modules.retain(|path, _| usable.contains(path)));
        let binaries = self.binaries(image, &record)?;
        let locked = record.locked_app().cloned();
        record.blobs.extend(binaries.into_values().chain(locked));
        record.blobs.extend(record.modules.iter().flat_map(BTreeMap::values).cloned());
        record.blobs.extend(manifest.config.as_ref().map(|config| config.digest));

        let sizes = record.blobs.iter().filter_map(|blob| fs::metadata(self.blobs.path(blob)).ok());
        record.size = sizes.map(|data| data.len()).sum();
        self.insert(record, names)
    }

    fn check_assets(&self, image: &str, layer: &Digest) -> Result<(), ImageError> {
        let path = self.blobs.path(layer);
        let file = fs::File::open(&path).map_err(ImageError::io("open", &path))?;
        let bytes = file.metadata().map_err(ImageError::io("read", &path))?.len();
        let invalid = |error| ImageError::Layout { image: image.to_owned(), problem: format!("assets layer: {error}") };
        assets::Index::read(file, bytes).map(drop).map_err(invalid)
    }

    /// Checks that the disk budget allows the machine code of a new image. A stored image is always compiled, because
    /// its code replaces that of an earlier engine.
    fn check_space_for_code(&self, image: &str, record: &ImageRecord) -> Result<(), ImageError> {
        let binaries = self.binaries(image, record)?;
        let sizes = binaries.values().filter_map(|binary| fs::metadata(self.blobs.path(binary)).ok());
        let bytes: u64 = sizes.map(|data| data.len()).sum();
        let checked = self.blobs.scratch().check_space(bytes.saturating_mul(CODE_BYTES_PER_WASM_BYTE));
        checked.map_err(|error| ImageError::Compile { image: image.to_owned(), problem: error.to_string() })
    }

    /// Compiles whatever a stored Wasm image lacks code for.
    pub(super) async fn resolve_wasm(&self, image: &str, mut record: ImageRecord) -> Result<WasmImage, ImageError> {
        if record.has_files && record.modules.is_none() {
            record = blocking::in_place(|| self.index_modules(image, record))?;
        }
        self.prepare(image, record, &Progress::default()).await
    }

    /// Returns the imports and exports of a Wasm image's entry points: its binary by name, its Spin components by ID,
    /// or else all its binaries by path. This blocks while it reads them.
    ///
    /// # Errors
    /// Fails if a binary cannot be read.
    pub fn interfaces(&self, record: &ImageRecord) -> Result<BTreeMap<String, Interface>, ImageError> {
        let image = &record.id.to_string();
        let read = |(name, binary): (String, Digest)| {
            if !self.has_blob(&binary) {
                return Err(ImageError::NotFound { reference: image.to_owned() });
            }

            let path = self.blobs.path(&binary);
            let content = fs::read(&path).map_err(ImageError::io("read", &path))?;
            match inspect(&content) {
                Ok(interface) => Ok((name, interface)),
                Err(error) => Err(ImageError::InvalidWasm { image: image.to_owned(), problem: error.to_string() }),
            }
        };
        self.binaries(image, record)?.into_iter().map(read).collect()
    }

    /// Returns the binaries that [`Self::interfaces`] describes.
    pub(super) fn binaries(&self, image: &str, record: &ImageRecord) -> Result<BTreeMap<String, Digest>, ImageError> {
        Ok(match (record.binary(), record.locked_app()) {
            (Some(program), _) => BTreeMap::from([(record.program_name.clone(), *program)]),
            (None, Some(locked)) => self.stored_app(image, locked)?.binaries,
            (None, None) => record.modules.clone().unwrap_or_default(),
        })
    }

    async fn prepare(&self, image: &str, record: ImageRecord, progress: &Progress) -> Result<WasmImage, ImageError> {
        let spin = record.locked_app().map(|locked| self.stored_app(image, locked)).transpose()?;
        let mut binaries: BTreeSet<&Digest> = record.modules.iter().flat_map(BTreeMap::values).collect();
        binaries.extend(record.binary());
        binaries.extend(spin.iter().flat_map(|spin| spin.binaries.values()));
        let mut code = self.compile_all(image, binaries, progress).await;

        let entry = match (record.binary(), spin) {
            (Some(program), _) => Entry::Program(required(&mut code, image, program)?),
            (None, Some(StoredApp { app, locked, binaries })) => {
                let mut components = BTreeMap::new();
                for (id, binary) in binaries {
                    let program = required(&mut code, &format!("{image} (component {id:?})"), &binary)?;
                    let files = Some(self.components_dir(&record.id).join(&id)).filter(|root| root.is_dir());
                    components.insert(id, SpinComponent { program, files });
                }
                Entry::Spin(SpinImage { app: Arc::new(app), components, locked })
            }
            (None, None) => Entry::Unspecified,
        };

        let mut programs = BTreeMap::new();
        for (path, binary) in record.modules.iter().flatten() {
            match code.get(binary) {
                Some(Ok(program)) => {
                    programs.insert(path.clone(), program.clone());
                }
                Some(Err(error)) => tracing::warn!(%error, %path, "skipping a Wasm binary that does not compile"),
                None => {}
            }
        }
        if matches!(entry, Entry::Unspecified) && programs.is_empty() {
            return Err(code.into_values().find_map(Result::err).unwrap_or_else(|| no_binary(image)));
        }

        let files = record.has_files.then(|| self.files_dir(&record.id));
        let modules = files.as_deref().map(|root| Modules::new(root, programs)).unwrap_or_default();
        let assets = record.assets.as_ref().map(|assets| self.blobs.path(&assets.layer));
        Ok(WasmImage { record, entry, files, modules, assets })
    }

    fn stored_app(&self, image: &str, locked: &Digest) -> Result<StoredApp, ImageError> {
        let locked = self.blobs.read(locked)?;
        let app = App::from_locked(&locked)
            .map_err(|error| ImageError::Spin { image: image.to_owned(), source: error.into() })?;
        let mut binaries = BTreeMap::new();
        for component in &app.components {
            binaries.insert(component.id.clone(), Digest::parse(component.source.location())?);
        }
        Ok(StoredApp { app, locked, binaries })
    }

    /// Returns the image `id` if it is stored with all its content, so that pulling it again extracts nothing.
    fn lease_complete_image(&self, id: &Digest, lease: &mut Lease<'_>) -> Option<ImageRecord> {
        let known = self.status(&id.to_string())?;
        known.blobs.iter().for_each(|blob| lease.add(blob));

        // Everything is checked, because the extraction replaces only what is missing.
        let damaged_blobs = known.blobs.iter().filter(|blob| !self.has_blob(blob)).count();
        let damaged_trees = trees(&known).iter().filter(|tree| !self.has_tree(tree)).count();
        (damaged_blobs + damaged_trees == 0).then_some(known)
    }

    /// Records the binaries among the files of an image that an earlier release stored.
    fn index_modules(&self, image: &str, mut record: ImageRecord) -> Result<ImageRecord, ImageError> {
        let root = self.files_dir(&record.id);
        let binaries = image_root::find_binaries(&root).map_err(ImageError::io("read", &root))?;
        let mut lease = self.lease();
        let modules = Extractor { store: self, image, lease: &mut lease }.store_modules(&root, &binaries)?;

        record.blobs.extend(modules.values().cloned());
        record.modules = Some(modules);
        self.change(|index| {
            if let Some(stored) = index.images.get_mut(&record.id) {
                stored.blobs = record.blobs.clone();
                stored.modules = record.modules.clone();
            }
        })?;
        Ok(record)
    }
}

/// Returns the code of a binary that the image cannot run without. `subject` names the image in the error.
fn required(
    code: &mut BTreeMap<Digest, Result<Program, ImageError>>,
    subject: &str,
    binary: &Digest,
) -> Result<Program, ImageError> {
    if let Some(Ok(program)) = code.get(binary) {
        return Ok(program.clone());
    }
    Err(match code.remove(binary).and_then(Result::err) {
        Some(ImageError::InvalidWasm { problem, .. }) => ImageError::InvalidWasm { image: subject.to_owned(), problem },
        Some(other) => other,
        None => no_binary(subject),
    })
}

fn no_binary(image: &str) -> ImageError {
    let problem = "the index lists no Wasm binary; remove the image and pull it again".to_owned();
    ImageError::Layout { image: image.to_owned(), problem }
}

/// Makes an extracted directory durable and renames it to `destination`, unless another pull was faster.
fn move_into_place(extracted: Option<Scratch>, destination: &Path) -> Result<(), ImageError> {
    let (Some(extracted), Some(parent)) = (extracted, destination.parent()) else { return Ok(()) };
    files::sync_tree(extracted.path()).map_err(ImageError::io("sync", extracted.path()))?;
    fs::create_dir_all(parent).map_err(ImageError::io("create", parent))?;
    if destination.is_dir() {
        return Ok(());
    }

    match fs::rename(extracted.path(), destination) {
        Err(error) if !destination.is_dir() => Err(ImageError::io("rename to", destination)(error)),
        _ => sync_dir(parent),
    }
}

/// Derives `argv[0]` for a binary without a file name, from the entrypoint or else the last component of the
/// repository.
fn default_name(image: &str, plan: &WasmPlan) -> String {
    let named = plan.entrypoint.first().and_then(|word| word.rsplit('/').next()).filter(|word| !word.is_empty());
    let repository = image.parse::<Reference>().ok().map(|reference| reference.repository().to_owned());
    let last = repository.as_deref().and_then(|repository| repository.rsplit('/').next());
    named.or(last).unwrap_or("program").to_owned()
}

#[cfg(test)]
mod tests;
