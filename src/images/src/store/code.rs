//! The cache of machine code, and the scheduling of compilations.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
};

use futures::future::join_all;
use tokio::sync::Semaphore;
use wasmtime::{Engine, Precompiled};

use super::Store;
use crate::{
    ImageError, Program,
    blobs::{Digest, sync_dir},
    compile::CompileError,
    image_root,
    layout::Format,
    pull::Progress,
};

/// The total size of the binaries of one image that are compiled at the same time. Each compiler uses all cores for
/// function bodies but one core for the rest, so small binaries gain from overlapping. A compiler needs many times its
/// input in memory, so large ones run alone.
const CONCURRENT_KIB_MAX: u32 = 16 << 10;

impl Store {
    /// Returns the machine code for each of `binaries`, compiling those that are not cached.
    pub(super) async fn compile_all(
        &self,
        image: &str,
        binaries: BTreeSet<&Digest>,
        progress: &Progress,
    ) -> BTreeMap<Digest, Result<Program, ImageError>> {
        let capacity = Semaphore::new(CONCURRENT_KIB_MAX as usize);
        let mut compilations = Vec::new();
        for binary in &binaries {
            compilations.push(self.compiled_program(image, binary, &capacity, progress));
        }
        let programs = join_all(compilations).await;
        binaries.into_iter().cloned().zip(programs).collect()
    }

    async fn compiled_program(
        &self,
        image: &str,
        binary: &Digest,
        capacity: &Semaphore,
        progress: &Progress,
    ) -> Result<Program, ImageError> {
        let (input, code) = (self.blobs.path(binary), self.compiled.join(binary.hex()));
        let format = image_root::read_format(&input).map_err(ImageError::io("read", &input))?.ok_or_else(|| {
            ImageError::InvalidWasm { image: image.to_owned(), problem: "missing WebAssembly header".to_owned() }
        })?;

        if !is_trusted_file(&code) {
            progress.expect_compilation();
            let _capacity = capacity.acquire_many(weight(&input)).await;
            let lock = self.lock_for(&code.display().to_string());
            let _compiling = lock.lock().await;
            let compiled = if is_trusted_file(&code) { Ok(()) } else { self.compile(image, &input, &code).await };
            progress.finish_compilation();
            compiled?;
        }

        // The compiler converts some modules to components.
        let is_component = format == Format::Component
            || matches!(Engine::detect_precompiled_file(&code), Ok(Some(Precompiled::Component)));
        Ok(if is_component { Program::Component(code) } else { Program::Module(code) })
    }

    async fn compile(&self, image: &str, input: &Path, code: &Path) -> Result<(), ImageError> {
        let temporary = self.blobs.scratch();
        let compiled = self.config.compiler.compile(input, temporary.path(), self.config.memory_reservation).await;
        compiled.map_err(|error| match error {
            CompileError::Invalid(problem) => ImageError::InvalidWasm { image: image.to_owned(), problem },
            CompileError::Failed(problem) => ImageError::Compile { image: image.to_owned(), problem },
        })?;
        fs::rename(temporary.path(), code).map_err(ImageError::io("rename to", code))?;
        sync_dir(&self.compiled)
    }
}

/// Returns the share of [`CONCURRENT_KIB_MAX`] that compiling `input` takes. At most one compiler runs per core.
fn weight(input: &Path) -> u32 {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let kib = fs::metadata(input).map_or(0, |data| data.len() >> 10);
    let all = u64::from(CONCURRENT_KIB_MAX);
    kib.clamp(all / cores, all) as u32
}

/// Returns whether `path` is a regular file that only this user can have written.
fn is_trusted_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|data| {
        data.is_file() && data.uid() == rustix::process::geteuid().as_raw() && data.mode() & 0o022 == 0
    })
}
