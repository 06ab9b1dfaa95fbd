//! Schedules the compilation of binaries that have no cached code.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use futures::future::join_all;
use oci::Digest;
use tokio::sync::Semaphore;

use super::Store;
use crate::{
    ImageError, Program,
    compile::{CompileError, LARGE_BINARY_BYTES, remote},
    image_root,
    layout::Format,
    pull::Progress,
};

impl Store {
    /// Returns the machine code for each of `binaries`, compiling those that are not cached.
    pub(super) async fn compile_all(
        &self,
        image: &str,
        binaries: BTreeSet<&Digest>,
        progress: &Progress,
    ) -> BTreeMap<Digest, Result<Program, ImageError>> {
        // A compiler uses all cores for function bodies but one core for the rest, so small binaries gain from overlapping.
        let capacity = Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from));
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
        let input = self.blobs.path(binary);
        let code = self.code.path(binary);
        let format = image_root::read_format(&input).map_err(ImageError::io("read", &input))?.ok_or_else(|| {
            ImageError::InvalidWasm { image: image.to_owned(), problem: "missing WebAssembly header".to_owned() }
        })?;

        if !self.code.contains(binary) {
            progress.expect_compilation();
            let _capacity = capacity.acquire().await;
            let lock = self.locks.get(&code.display().to_string());
            let _compiling = lock.lock().await;
            let compiled = if self.code.contains(binary) { Ok(()) } else { self.fetch_or_compile(binary).await };
            progress.finish_compilation();
            compiled.map_err(|error| match error {
                CompileError::Invalid(problem) => ImageError::InvalidWasm { image: image.to_owned(), problem },
                error => ImageError::Compile { image: image.to_owned(), problem: error.to_string() },
            })?;
        }

        // The compiler converts some modules to components.
        let is_component = format == Format::Component || self.config.compiler.backend.is_component(&code);
        Ok(if is_component { Program::Component(code) } else { Program::Module(code) })
    }

    /// Puts the code of `binary` into the cache, from a server if the binary is large and one has it or compiles it.
    async fn fetch_or_compile(&self, binary: &Digest) -> Result<(), CompileError> {
        let is_large = fs::metadata(self.blobs.path(binary)).is_ok_and(|data| data.len() >= LARGE_BINARY_BYTES);
        // The lock only saves work, so a filesystem that has no locks is no obstacle.
        let _lock = if is_large { self.code.lock().await.ok() } else { None };

        if is_large
            && let Some(socket) = &self.config.registries.cluster_socket
            && remote::fetch(socket, &self.code, &self.blobs, binary).await
        {
            return Ok(());
        }
        self.code.compile(&self.config.compiler, &self.blobs, binary, None).await
    }
}
