//! The compilation of one binary, in the compiler child.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use wasm_binary::backend::Backend;

use super::{
    CACHE_FORMAT, CompileError, Target,
    code_file::{self, Metadata, Split},
    split::{SplitComponent, split},
};
use crate::{
    blobs::Digest,
    layout::{Format, detect_format},
};

#[derive(Debug)]
pub(super) struct Job {
    pub input: PathBuf,
    /// The code file to create.
    pub output: PathBuf,
    pub target: Target,
    /// The caches in which the code of shared modules may be.
    pub caches: Vec<PathBuf>,
}

impl Job {
    /// Returns the arguments of `coracle runtime` that lead to [`super::compile_main`].
    pub fn arguments(&self) -> Vec<OsString> {
        let features = format!("--cpu-features={}", self.target.cpu_features.join(","));
        let mut arguments = vec!["compile".into(), features.into()];
        arguments.extend(self.caches.iter().flat_map(|cache| ["--cache".into(), cache.into()]));

        let memory_reservation = self.target.memory_reservation.to_string();
        arguments.extend(["--".into(), (&self.input).into(), (&self.output).into(), memory_reservation.into()]);
        arguments
    }

    pub fn run(&self, backend: &dyn Backend) -> Result<(), CompileError> {
        let binary = fs::read(&self.input).map_err(CompileError::io("read", &self.input))?;
        let program = wasm_binary::upgrade(&binary).map_err(|error| CompileError::Invalid(error.to_string()))?;
        let engine_key = backend.engine_key(&self.target, CACHE_FORMAT)?;

        let (code, split) = match detect_format(&program) {
            Some(Format::Module) => (backend.compile_module(&self.target, &program)?, None),
            Some(Format::Component) => {
                match split(&program).map(|parts| self.compile_parts(backend, &engine_key, parts)) {
                    // The whole component may be valid, and otherwise its error has the right offsets.
                    None | Some(Err(CompileError::Invalid(_))) => {
                        (backend.compile_component(&self.target, &program)?, None)
                    }
                    Some(result) => result.map(|(code, split)| (code, Some(split)))?,
                }
            }
            None => return Err(CompileError::Invalid("missing WebAssembly header".to_owned())),
        };

        // The digest is of what was really compiled, so the cache rejects the code of a corrupt binary.
        let metadata = Metadata { engine_key, binary: Digest::of(&binary), split };
        code_file::write(&self.output, &code, &metadata).map_err(CompileError::io("write", &self.output))
    }

    /// Provides the code of the modules, and returns that of the component.
    fn compile_parts(
        &self,
        backend: &dyn Backend,
        key: &str,
        parts: SplitComponent,
    ) -> Result<(Vec<u8>, Split), CompileError> {
        let component = backend.compile_component(&self.target, &parts.component)?;

        let dir = code_file::modules_dir(&self.output);
        fs::create_dir_all(&dir).map_err(CompileError::io("create", &dir))?;
        for (digest, module) in parts.split.modules.iter().zip(&parts.modules) {
            if !link_module(&self.caches, key, digest, &self.output) {
                let path = code_file::module_path(&self.output, digest);
                let code = backend.compile_module(&self.target, module)?;
                let metadata = Metadata { engine_key: key.to_owned(), binary: digest.clone(), split: None };
                code_file::write(&path, &code, &metadata).map_err(CompileError::io("write", &path))?;
            }
        }
        Ok((component, parts.split))
    }
}

/// Gives the component at `code` a hard link to the intact code of `module` that another component in `caches` has, if there is one.
/// A module is therefore on disk and in memory once, for as long as any image contains it.
pub(super) fn link_module(caches: &[PathBuf], engine_key: &str, module: &Digest, code: &Path) -> bool {
    let entries = caches.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let dirs =
        entries.filter(|path| path.extension().is_some_and(|extension| extension == code_file::MODULES_EXTENSION));
    dirs.map(|dir| dir.join(module.hex())).any(|existing| {
        code_file::open_verified(&existing, engine_key, module).is_some()
            && fs::hard_link(existing, code_file::module_path(code, module)).is_ok()
    })
}
