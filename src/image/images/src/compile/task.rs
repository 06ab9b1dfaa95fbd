//! One run of the compiler, which reads one file and writes another.

use std::{
    ffi::OsString,
    fmt,
    fs::File,
    io::{Read, Write},
    num::ParseIntError,
    path::PathBuf,
    str::FromStr,
};

use oci::Digest;
use wasm_binary::backend::Backend;

use super::{
    CACHE_FORMAT, CompileError, Target,
    code_file::{self, Metadata, Split},
    split::split,
};
use crate::layout::{Format, detect_format};

/// The output that the compiler produces from its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The code of a binary, without that of the modules that can be split off it.
    Split,
    /// The code of a whole binary.
    Whole,
    /// The WebAssembly of the split-off module with this index.
    Extract(usize),
    /// The code of an extracted module.
    Module,
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Split => formatter.write_str("split"),
            Self::Whole => formatter.write_str("whole"),
            Self::Extract(index) => write!(formatter, "{index}"),
            Self::Module => formatter.write_str("module"),
        }
    }
}

impl FromStr for Step {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        match text {
            "split" => Ok(Self::Split),
            "whole" => Ok(Self::Whole),
            "module" => Ok(Self::Module),
            index => index.parse().map(Self::Extract),
        }
    }
}

#[derive(Debug)]
pub(super) struct Task {
    pub step: Step,
    pub input: PathBuf,
    pub output: PathBuf,
    pub target: Target,
}

/// A task that needs no further access to the filesystem.
pub(super) struct OpenTask {
    task: Task,
    input: File,
    output: File,
}

impl Task {
    /// Returns the arguments of `coracle runtime` that lead to [`super::compile_main`].
    pub fn arguments(&self) -> Vec<OsString> {
        vec![
            "compile".into(),
            format!("--step={}", self.step).into(),
            format!("--cpu-features={}", self.target.cpu_features.join(",")).into(),
            "--".into(),
            (&self.input).into(),
            (&self.output).into(),
            self.target.memory_reservation.to_string().into(),
        ]
    }

    pub fn open(self) -> Result<OpenTask, CompileError> {
        let input = File::open(&self.input).map_err(CompileError::io("read", &self.input))?;
        let output = code_file::create_private(&self.output).map_err(CompileError::io("create", &self.output))?;
        Ok(OpenTask { task: self, input, output })
    }
}

impl OpenTask {
    pub fn run(self, backend: &dyn Backend) -> Result<(), CompileError> {
        let Self { task, mut input, mut output } = self;
        let mut binary = Vec::new();
        input.read_to_end(&mut binary).map_err(CompileError::io("read", &task.input))?;
        let upgraded = || wasm_binary::upgrade(&binary).map_err(|error| CompileError::Invalid(error.to_string()));

        let (code, split) = match task.step {
            Step::Split => compile_split(backend, &task.target, &upgraded()?)?,
            Step::Whole => (compile_whole(backend, &task.target, &upgraded()?)?, None),
            Step::Module => (backend.compile_module(&task.target, &binary)?, None),
            Step::Extract(index) => {
                let module = split(&upgraded()?).and_then(|parts| parts.modules.into_iter().nth(index));
                let module = module.ok_or(CompileError::Mismatch)?;
                return output.write_all(&module).map_err(CompileError::io("write", &task.output));
            }
        };

        // The digest is of what was really compiled, so the cache rejects the code of a corrupt binary.
        let engine_key = backend.engine_key(&task.target, CACHE_FORMAT)?;
        let metadata = Metadata { engine_key, binary: Digest::of(&binary), split };
        code_file::write(output, &code, &metadata).map_err(CompileError::io("write", &task.output))
    }
}

fn compile_split(
    backend: &dyn Backend,
    target: &Target,
    program: &[u8],
) -> Result<(Vec<u8>, Option<Split>), CompileError> {
    if matches!(detect_format(program), Some(Format::Component))
        && let Some(parts) = split(program)
    {
        match backend.compile_component(target, &parts.component).map_err(CompileError::from) {
            // The whole component may be valid, and otherwise its error has the right offsets.
            Err(CompileError::Invalid(_)) => {}
            result => return Ok((result?, Some(parts.split))),
        }
    }
    Ok((compile_whole(backend, target, program)?, None))
}

fn compile_whole(backend: &dyn Backend, target: &Target, program: &[u8]) -> Result<Vec<u8>, CompileError> {
    match detect_format(program) {
        Some(Format::Module) => Ok(backend.compile_module(target, program)?),
        Some(Format::Component) => Ok(backend.compile_component(target, program)?),
        None => Err(CompileError::Invalid("missing WebAssembly header".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_survive_the_command_line() {
        for step in [Step::Split, Step::Whole, Step::Extract(3), Step::Module] {
            assert_eq!(step.to_string().parse::<Step>(), Ok(step));
        }
    }
}
