//! Composes the components of a pulled image in a child process (`coracle runtime compose`).
//!
//! Composition parses and rewrites untrusted binaries, so a stack overflow or a huge allocation in it must not end the runtime. The
//! child's stdin is a [`Job`] as one line of JSON, followed by the binaries. Its stdout is the composed component.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, Write},
    ops::Range,
    path::Path,
};

use serde::{Deserialize, Serialize};
use spin_app::{Component, Dependency, Source};

use super::{
    ContentError, SpinError,
    compose::{ComposeError, compose, compose_sources},
    on_own_thread,
};
use crate::{
    Compiler,
    compile::{CompileError, child_main, run_child},
    files::PROGRAM_BYTES_MAX,
};

#[derive(Serialize, Deserialize)]
struct Job {
    source: Source,
    dependencies: BTreeMap<String, Dependency>,
    /// The position of each source among the binaries.
    ranges: Vec<(Source, Range<usize>)>,
}

impl Compiler {
    /// Returns the component's binary with its dependencies, each of which `read` provides. This blocks.
    pub(crate) fn compose(
        &self,
        component: &Component,
        read: impl Fn(&Source) -> Result<Vec<u8>, ContentError>,
    ) -> Result<Vec<u8>, SpinError> {
        match &self.child {
            Some(program) if !component.dependencies.is_empty() => {
                compose_in_child(program, component, read).map_err(SpinError::content(component))
            }
            _ => compose(component, read),
        }
    }
}

fn compose_in_child(
    program: &Path,
    component: &Component,
    read: impl Fn(&Source) -> Result<Vec<u8>, ContentError>,
) -> Result<Vec<u8>, ContentError> {
    let mut binaries = read(&component.source)?;
    let mut ranges = vec![(component.source.clone(), 0..binaries.len())];
    for (name, Dependency { source, .. }) in &component.dependencies {
        if ranges.iter().any(|(known, _)| known == source) {
            continue;
        }

        let start = binaries.len();
        binaries.extend(read(source).map_err(ContentError::dependency(name))?);
        if binaries.len() as u64 > PROGRAM_BYTES_MAX {
            return Err(ComposeError::TooLarge.into());
        }
        ranges.push((source.clone(), start..binaries.len()));
    }

    let job = Job { source: component.source.clone(), dependencies: component.dependencies.clone(), ranges };
    let mut stdin = serde_json::to_vec(&job).expect("all keys are strings");
    stdin.push(b'\n');
    stdin.append(&mut binaries);

    let output = on_own_thread(run_child(program, &["compose".as_ref()], &stdin));
    Ok(output.map_err(CompileError::io("start", program)).flatten().map_err(ComposeError::Child)?)
}

/// Entry point of the composing child. Prints errors to stderr and returns the exit code.
pub fn compose_main() -> i32 {
    let work = |stdin: io::Stdin| {
        let (job, binaries) = read_job(stdin.lock()).map_err(CompileError::io("read", Path::new("stdin")))?;
        let read = |source: &Source| {
            let (_, range) = job.ranges.iter().find(|(known, _)| known == source)?;
            binaries.get(range.clone()).map(<[u8]>::to_vec)
        };
        let composed =
            compose_sources(&job.source, &job.dependencies, |source| read(source).ok_or(ContentError::SourceNotWasm));

        let composed = composed.map_err(|error| CompileError::Invalid(error.to_string()))?;
        let mut stdout = io::stdout().lock();
        stdout
            .write_all(&composed)
            .and_then(|()| stdout.flush())
            .map_err(CompileError::io("write", Path::new("stdout")))
    };
    child_main(|| Ok(io::stdin()), work)
}

fn read_job(mut input: impl BufRead) -> io::Result<(Job, Vec<u8>)> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    let mut binaries = Vec::new();
    input.read_to_end(&mut binaries)?;
    Ok((serde_json::from_str(&line)?, binaries))
}
