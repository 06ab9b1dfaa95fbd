//! Linux and macOS.

pub use std::os::unix::fs::symlink;
use std::{io, process::Output};

use tokio::process::{Child, Command};

pub const SHELL: &str = "/bin/sh";
pub const NPM: &str = "npm";
/// The suffix of the commands that npm installs.
pub const NPM_SUFFIX: &str = "";
pub const PYTHON: &str = "python3";
pub const VENV_PIP: &str = ".venv/bin/pip";
pub const VENV_COMPONENTIZE: &str = ".venv/bin/componentize-py";

/// Makes a [`SHELL`] command run `line`.
pub fn set_script(shell: &mut Command, line: &str) {
    shell.args(["-c", line]);
}

/// Waits for a build tool. It shares this process group, so it can prompt, and Ctrl-C reaches all its descendants.
pub async fn wait_for_build(child: Child) -> io::Result<Output> {
    child.wait_with_output().await
}
