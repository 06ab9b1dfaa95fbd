//! Extracts the binaries and files of a Wasm image from its layers. Everything here blocks.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::Path,
};

use oci::Digest;
use spin_app::{App, Component, Source};

use super::{Lease, Store};
use crate::{
    ImageError,
    blobs::Scratch,
    entry_point::split_command,
    files::{self, PROGRAM_BYTES_MAX},
    image_root::{self, host_path},
    layout::{Content, FileLayer, WasmPlan},
    spin::{self, AppDir, ContentError, LayerContent, RemoteSources, RootWriter, SpinError},
    wasm_layers,
};

/// Limits on the binaries among an image's files that are compiled in addition to its entrypoint.
const MODULES_MAX: usize = 64;
const MODULES_BYTES_MAX: u64 = 256 << 20;

/// The content of a Wasm image before it is compiled and moved into place.
#[derive(Debug, Default)]
pub struct Extracted {
    pub program: Option<Digest>,
    /// The file name of `program`, if it is among the files.
    pub program_name: Option<String>,
    /// The locked Spin application.
    pub spin: Option<Digest>,
    pub modules: BTreeMap<String, Digest>,
    pub files: Option<Scratch>,
    /// A directory for each Spin component that has files.
    pub component_roots: Option<Scratch>,
}

/// One extraction. Every blob that it creates is added to the lease.
pub struct Extractor<'a, 'lease> {
    pub store: &'a Store,
    pub image: &'a str,
    pub lease: &'a mut Lease<'lease>,
}

impl Extractor<'_, '_> {
    /// Extracts the planned content. The content can add to the plan's environment and entrypoint.
    pub fn extract(&mut self, plan: &mut WasmPlan) -> Result<Extracted, ImageError> {
        match plan.content.clone() {
            Content::Binary(program) => Ok(Extracted { program: Some(program), ..Extracted::default() }),
            Content::BinaryWithFiles(program, layers) => {
                let files = self.store.blobs.scratch_dir()?;
                for layer in &layers {
                    wasm_layers::unpack_layer(&self.store.blobs.path(layer), &files)?;
                }
                Ok(Extracted { program: Some(program), files: Some(files), ..Extracted::default() })
            }
            Content::Files(layers) => self.extract_files(&layers, plan),
            Content::Spin { application, bundles } => self.extract_locked(&application, &bundles, plan),
        }
    }

    /// Stores the `binaries` in `root`, up to the limits, and returns their digests by path.
    pub fn store_modules(&mut self, root: &Path, binaries: &[String]) -> Result<BTreeMap<String, Digest>, ImageError> {
        let mut modules = BTreeMap::new();
        let mut bytes_left = MODULES_BYTES_MAX;
        for path in binaries {
            let file = host_path(root, path);
            let size = fs::metadata(&file).map_err(ImageError::io("read", &file))?.len();
            if modules.len() == MODULES_MAX || size > bytes_left {
                tracing::warn!(image = self.image, %path, "skipping a Wasm binary: the image has too many");
                continue;
            }
            bytes_left -= size;
            modules.insert(path.clone(), self.store_file(&file)?);
        }
        Ok(modules)
    }

    fn extract_files(&mut self, layers: &[FileLayer], plan: &mut WasmPlan) -> Result<Extracted, ImageError> {
        let scratch = self.store.blobs.scratch_dir()?;
        let root = scratch.path();
        for layer in layers {
            match layer {
                FileLayer::Archive(layer) => wasm_layers::unpack_layer(&self.store.blobs.path(layer), &scratch)?,
                FileLayer::File { path, layer } => {
                    wasm_layers::copy_layer(&self.store.blobs.path(layer), path, &scratch)?
                }
            }
        }

        let binaries = image_root::find_binaries(root).map_err(ImageError::io("read", root))?;
        let mut extracted = Extracted { modules: self.store_modules(root, &binaries)?, ..Extracted::default() };
        let named = named_binary(root, &binaries, plan);
        if named.is_none() && fs::symlink_metadata(root.join(spin::MANIFEST)).is_ok() {
            self.lock_manifest(root, &mut extracted)?;
        } else if let Some(path) = named.or_else(|| only_binary(&binaries)) {
            let program = match extracted.modules.get(&path) {
                Some(program) => *program,
                None => self.store_file(&host_path(root, &path))?,
            };
            extracted.program_name = path.rsplit('/').next().map(str::to_owned);
            extracted.modules.insert(path, program);
            extracted.program = Some(program);
        } else if extracted.modules.is_empty() {
            let problem = format!("its files contain no Wasm binary and no /{}", spin::MANIFEST);
            return Err(ImageError::Layout { image: self.image.to_owned(), problem });
        }

        extracted.files = Some(scratch);
        Ok(extracted)
    }

    /// Converts the `spin.toml` in `root` to a locked application and a root directory per component.
    fn lock_manifest(&mut self, root: &Path, extracted: &mut Extracted) -> Result<(), ImageError> {
        let image = self.image;
        let invalid = |source: SpinError| ImageError::Spin { image: image.to_owned(), source };
        let mut dir = AppDir::in_image(root);
        let mut app = dir.load(Path::new(spin::MANIFEST)).map_err(invalid)?;
        self.store.verify_sources(image, &app)?;

        let roots = self.store.blobs.scratch_dir()?;
        let mut writer = RootWriter::default();
        // Without `blobs`, because an image must not obtain the content of another by naming its digest.
        let registries = self.store.config.registries.clone();
        let remote = RemoteSources { registries, requires_https: true, ..RemoteSources::default() };
        for component in &mut app.components {
            let composed = self.store.config.compiler.compose(component, |source| dir.binary(source, &remote));
            let binary = self.store_blob(&composed.map_err(invalid)?)?;

            let component_root = roots.path().join(&component.id);
            for (guest, host) in dir.files(component).map_err(invalid)? {
                writer.link(&component_root, &guest, &host).map_err(SpinError::content(component)).map_err(invalid)?;
            }
            component.source = Source::Digest(binary.to_string());
            component.files = Vec::new();
            component.dependencies.clear();
        }

        let locked = app.to_locked().map_err(|error| invalid(error.into()))?;
        extracted.spin = Some(self.store_blob(&locked)?);
        extracted.component_roots = Some(roots);
        Ok(())
    }

    fn extract_locked(
        &mut self,
        application: &Digest,
        bundles: &[Digest],
        plan: &mut WasmPlan,
    ) -> Result<Extracted, ImageError> {
        let image = self.image;
        let invalid = |source: SpinError| ImageError::Spin { image: image.to_owned(), source };
        let blobs = &self.store.blobs;
        let locked = files::read_bounded(&blobs.path(application), spin::LOCKED_BYTES_MAX)
            .map_err(|source| invalid(SpinError::Read { subject: "the locked application".to_owned(), source }))?;

        let members = blobs.scratch_dir()?;
        let roots = blobs.scratch_dir()?;
        let content = LayerContent::new(blobs, &plan.layers, bundles, &members).map_err(invalid)?;
        let mut writer = RootWriter::default();
        if let Some(command) = Component::from_locked_command(&locked).map_err(|error| invalid(error.into()))? {
            let program = Some(content.source(&command.source).map_err(SpinError::content(&command)).map_err(invalid)?);
            content.write_files(&command, roots.path(), &mut writer).map_err(invalid)?;
            plan.env.extend(command.environment.iter().map(|(name, value)| format!("{name}={value}")));
            let files = (!command.files.is_empty()).then_some(roots);
            return Ok(Extracted { program, files, ..Extracted::default() });
        }

        let mut app = App::from_locked(&locked).map_err(|error| invalid(error.into()))?;
        for component in &app.components {
            let binary = content.source(&component.source).map_err(SpinError::content(component)).map_err(invalid)?;
            spin::check_format(component, &blobs.path(&binary)).map_err(invalid)?;
            content.write_files(component, &roots.path().join(&component.id), &mut writer).map_err(invalid)?;
        }

        let mut locked = *application;
        if app.components.iter().any(|component| !component.dependencies.is_empty()) {
            let read = |source: &Source| {
                fs::read(blobs.path(&content.source(source)?)).map_err(ContentError::SourceUnreadable)
            };
            for component in &mut app.components {
                let composed = self.store.config.compiler.compose(component, read);
                let binary = self.store_blob(&composed.map_err(invalid)?)?;
                component.source = Source::Digest(binary.to_string());
                component.dependencies.clear();
            }
            locked = self.store_blob(&app.to_locked().map_err(|error| invalid(error.into()))?)?;
        }
        Ok(Extracted { spin: Some(locked), component_roots: Some(roots), ..Extracted::default() })
    }

    fn store_blob(&mut self, content: &[u8]) -> Result<Digest, ImageError> {
        self.lease.add(&Digest::of(content));
        self.store.blobs.put(content)
    }

    fn store_file(&mut self, path: &Path) -> Result<Digest, ImageError> {
        let mut file = File::open(path).map_err(ImageError::io("open", path))?;
        let digest = self.store.blobs.put_from(&mut file, None, PROGRAM_BYTES_MAX)?;
        self.lease.add(&digest);
        Ok(digest)
    }
}

/// Returns the file that the image's config names: its first word if that is a Wasm binary, or else its first `.wasm`
/// argument. A `CMD` that starts with the binary is split into entrypoint and arguments.
fn named_binary(root: &Path, binaries: &[String], plan: &mut WasmPlan) -> Option<String> {
    let path = plan.env.iter().rev().find_map(|pair| pair.strip_prefix("PATH="));
    let locate = |word: &str| image_root::locate(root, word, &plan.working_dir, path);
    let mut words = plan.entrypoint.iter().chain(&plan.cmd).peekable();

    let Some(first) = locate(words.peek()?).into_iter().find(|found| binaries.contains(found)) else {
        return locate(words.find(|word| split_command(word).0.ends_with(".wasm"))?).into_iter().next();
    };
    if plan.entrypoint.is_empty() {
        plan.entrypoint.extend(plan.cmd.drain(..1));
    }
    Some(first)
}

/// Returns the only binary, or else the only one that is named `*.wasm`.
fn only_binary(binaries: &[String]) -> Option<String> {
    let with_suffix: Vec<&String> = binaries.iter().filter(|path| path.ends_with(".wasm")).collect();
    match (binaries, with_suffix.as_slice()) {
        ([only], _) | (_, &[only]) => Some(only.clone()),
        _ => None,
    }
}
