//! The compilation of one binary and of the modules that are split off it.
//!
//! A binary can take over the compiler that parses it, and other images reuse the code of its modules. So each module has a compiler of its
//! own, whose only input is the WebAssembly with the module's digest.

use std::{
    fs,
    path::{Path, PathBuf},
};

use component_base::blocking;
use oci::Digest;

use super::{
    CompileError, Compiler, Target,
    code_file::{self, Split},
    split::SHARED_MODULES_MAX,
    task::{Step, Task},
};

#[derive(Debug)]
pub(super) struct Job<'a> {
    pub compiler: &'a Compiler,
    pub input: &'a Path,
    /// The code file to create, in a temporary directory. Its directory of modules exists.
    pub output: &'a Path,
    pub target: &'a Target,
    pub engine_key: &'a str,
    /// The caches in which the code of shared modules may be.
    pub caches: Vec<PathBuf>,
}

impl Job<'_> {
    pub async fn run(&self) -> Result<(), CompileError> {
        self.run_step(Step::Split, self.input, self.output).await?;
        match self.provide_modules().await {
            // The whole component may be valid, and otherwise its error has the right offsets.
            Err(CompileError::Invalid(_)) => self.run_step(Step::Whole, self.input, self.output).await,
            result => result,
        }
    }

    async fn provide_modules(&self) -> Result<(), CompileError> {
        let split = Split::read(self.output).map_err(CompileError::io("read", self.output))?;
        let modules = split.map(|split| split.modules).unwrap_or_default();
        if modules.len() > SHARED_MODULES_MAX {
            return Err(CompileError::Mismatch);
        }

        let extracted = self.output.with_extension("wasm");
        for (index, module) in modules.iter().enumerate() {
            // A component may contain a module twice, and the file may be a link to code that is in use.
            let code = code_file::module_path(self.output, module);
            if code.exists() || blocking::in_place(|| link_module(&self.caches, self.engine_key, module, self.output)) {
                continue;
            }

            self.run_step(Step::Extract(index), self.input, &extracted).await?;
            let digest = blocking::in_place(|| oci::Algorithm::Sha256.digest_file(&extracted));
            if digest.map_err(CompileError::io("read", &extracted))? != *module {
                return Err(CompileError::Mismatch);
            }
            self.run_step(Step::Module, &extracted, &code).await?;
        }
        Ok(())
    }

    async fn run_step(&self, step: Step, input: &Path, output: &Path) -> Result<(), CompileError> {
        let task = Task { step, input: input.to_owned(), output: output.to_owned(), target: self.target.clone() };
        self.compiler.run(task).await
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
