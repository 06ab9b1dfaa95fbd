//! Runs one command of a build.

use std::{
    io,
    path::Path,
    process::{Output, Stdio},
};

use tokio::{io::AsyncWriteExt, process::Command};

use super::BuildError;
use crate::{Progress, Reporter, platform};

/// One command of a build.
pub struct Step {
    pub command: Command,
    /// The command line as it is shown.
    pub line: String,
    program: String,
    /// Installation instructions for a missing program.
    fix: &'static str,
}

impl Step {
    /// A `program` that contains a slash is relative to `dir`.
    pub fn new(dir: &Path, program: &str, arguments: &[&str], fix: &'static str) -> Self {
        let mut command = Command::new(if program.contains('/') { dir.join(program) } else { program.into() });
        command.args(arguments).current_dir(dir).stdin(Stdio::null()).stdout(io::stderr()).kill_on_drop(true);
        Self { command, line: format!("{program} {}", arguments.join(" ")), program: program.to_owned(), fix }
    }

    /// Reports the command line and runs it. Returns stdout if it is piped.
    pub async fn run(mut self, reporter: &Reporter) -> Result<Vec<u8>, BuildError> {
        reporter.report(Progress::Running(self.line.clone()));
        let output = async { platform::wait_for_build(self.command.spawn()?).await }.await;
        self.finish(output)
    }

    /// Runs the command with `input` as its stdin, and returns its stdout.
    pub async fn exchange(mut self, input: &[u8]) -> Result<Vec<u8>, BuildError> {
        let output = async {
            let mut child = self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let mut stdin = child.stdin.take().expect("stdin is piped");
            // If the command exits without reading, its status has the cause.
            let write = async move { stdin.write_all(input).await.ok() };
            tokio::join!(write, platform::wait_for_build(child)).1
        };
        let output = output.await;
        self.finish(output)
    }

    fn finish(self, output: io::Result<Output>) -> Result<Vec<u8>, BuildError> {
        match output {
            Ok(output) if output.status.success() => Ok(output.stdout),
            Ok(output) => Err(BuildError::Command { command: self.line, status: output.status }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(BuildError::MissingTool { tool: self.program, fix: self.fix })
            }
            Err(source) => Err(BuildError::Spawn { command: self.line, source }),
        }
    }
}
