//! Adds Wasm images to the store and compiles them.

use std::{collections::BTreeSet, fs, io, os::unix::fs::MetadataExt, path::Path};

use super::{Lease, NewImage, PROGRAM_BYTES_MAX, Program, Store};
use crate::{
    ImageError, ImageRecord,
    blobs::{Digest, sync_dir},
    compile::CompileError,
    files,
    layout::{self, Format, ProgramSource, WasmPlan},
    reference,
};

impl Store {
    /// Adds a Wasm image whose layers are all in the blob store.
    pub(crate) async fn add_wasm(
        &self,
        new_image: NewImage<'_>,
        plan: WasmPlan,
        lease: &mut Lease<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let NewImage { image, manifest, bytes, names } = new_image;
        let id = Digest::of(bytes);
        lease.add(&id);
        self.blobs.put(bytes)?;
        let mut blobs: BTreeSet<Digest> = plan.layers.iter().cloned().collect();
        blobs.insert(id.clone());
        if let Some(config) = &manifest.config {
            blobs.insert(Digest::parse(&config.digest)?);
        }

        let (program, program_name, has_files) = self.extract_files(image, &id, &plan)?;
        lease.add(&program);
        self.compiled_program(image, &program).await?;
        blobs.insert(program.clone());

        let size =
            blobs.iter().filter_map(|blob| fs::metadata(self.blobs.path(blob)).ok()).map(|data| data.len()).sum();
        let record = ImageRecord {
            id: id.clone(),
            tags: BTreeSet::new(),
            digests: BTreeSet::new(),
            size,
            layout: plan.layout,
            program: Some(program),
            program_name,
            linux: None,
            blobs,
            has_files,
            entrypoint: plan.entrypoint,
            cmd: plan.cmd,
            env: plan.env,
            working_dir: plan.working_dir,
            user: plan.user,
            since: self.config.clock.now().as_second(),
            imported: names.imported,
        };
        self.change(|index| index.insert(record, names))
    }

    /// Extracts the image's files. Returns the binary's digest, its name, and whether the image has files.
    fn extract_files(&self, image: &str, id: &Digest, plan: &WasmPlan) -> Result<(Digest, String, bool), ImageError> {
        if let (ProgramSource::Layer(program), true) = (&plan.program, plan.files.is_empty()) {
            return Ok((program.clone(), default_name(image, plan), false));
        }

        let scratch = self.blobs.scratch_dir()?;
        let temporary = scratch.path();
        files::write_planned(&plan.files, &self.blobs, temporary)?;

        let (program, name) = match &plan.program {
            ProgramSource::Layer(program) => (program.clone(), default_name(image, plan)),
            ProgramSource::Archives { path } => {
                for layer in &plan.layers {
                    files::unpack_layer(&self.blobs.path(layer), temporary)?;
                }
                let binary = files::find_program(temporary, path.as_deref()).ok_or_else(|| ImageError::Layout {
                    image: image.to_owned(),
                    problem: "no Wasm binary found: the entrypoint names none, and there is not exactly one .wasm file"
                        .to_owned(),
                })?;
                let mut file = fs::File::open(&binary).map_err(ImageError::io("open", &binary))?;
                let name = binary.file_name().unwrap_or_default().to_string_lossy().into_owned();
                (self.blobs.put_from(&mut file, None, PROGRAM_BYTES_MAX)?, name)
            }
        };

        let dir = self.files_dir(id);
        let parent = self.config.root.join("files");
        fs::create_dir_all(&parent).map_err(ImageError::io("create", &parent))?;
        if !dir.exists() {
            fs::rename(temporary, &dir).map_err(ImageError::io("rename to", &dir))?;
            sync_dir(&parent)?;
        }
        Ok((program, name, true))
    }

    /// Returns the machine code for `program`, compiling it if it is not cached.
    pub(super) async fn compiled_program(&self, image: &str, program: &Digest) -> Result<Program, ImageError> {
        let code = self.compiled.join(program.hex());
        let format = self.format(image, program)?;
        if !is_trusted_file(&code) {
            let lock = self.lock_for(&code.display().to_string());
            let _compiling = lock.lock().await;
            if !is_trusted_file(&code) {
                self.compile(image, program, &code).await?;
            }
        }

        Ok(match format {
            Format::Module => Program::Module(code),
            Format::Component => Program::Component(code),
        })
    }

    fn format(&self, image: &str, program: &Digest) -> Result<Format, ImageError> {
        let path = self.blobs.path(program);
        let mut header = [0; 8];
        fs::File::open(&path)
            .and_then(|mut file| io::Read::read_exact(&mut file, &mut header))
            .or_else(|error| if error.kind() == io::ErrorKind::UnexpectedEof { Ok(()) } else { Err(error) })
            .map_err(ImageError::io("read", &path))?;
        layout::detect_format(&header).ok_or_else(|| ImageError::InvalidWasm {
            image: image.to_owned(),
            problem: "missing WebAssembly header".to_owned(),
        })
    }

    async fn compile(&self, image: &str, program: &Digest, code: &Path) -> Result<(), ImageError> {
        let temporary = self.blobs.scratch();
        let outcome = self.config.compiler.compile(&self.blobs.path(program), temporary.path()).await;
        outcome.map_err(|error| match error {
            CompileError::Invalid(problem) => ImageError::InvalidWasm { image: image.to_owned(), problem },
            CompileError::Failed(problem) => ImageError::Compile { image: image.to_owned(), problem },
        })?;
        fs::rename(temporary.path(), code).map_err(ImageError::io("rename to", code))?;
        sync_dir(&self.compiled)
    }
}

/// Derives `argv[0]` for a binary without a file name, from the entrypoint or else the last component of the
/// repository.
fn default_name(image: &str, plan: &WasmPlan) -> String {
    let named = plan.entrypoint.first().and_then(|word| word.rsplit('/').next()).filter(|word| !word.is_empty());
    let repository = reference::parse(image).ok().map(|reference| reference.repository().to_owned());
    let last = repository.as_deref().and_then(|repository| repository.rsplit('/').next());
    named.or(last).unwrap_or("program").to_owned()
}

/// Returns whether `path` is a regular file that only this user can have written.
fn is_trusted_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|data| {
        data.is_file() && data.uid() == rustix::process::geteuid().as_raw() && data.mode() & 0o022 == 0
    })
}
