//! Windows.

pub use std::os::windows::fs::symlink_file as symlink;
use std::{io, pin::pin, process::Output};

use tokio::process::{Child, Command};

pub const SHELL: &str = "cmd";
pub const NPM: &str = "npm.cmd";
/// The suffix of the commands that npm installs.
pub const NPM_SUFFIX: &str = ".cmd";
pub const PYTHON: &str = "python";
pub const VENV_PIP: &str = ".venv/Scripts/pip.exe";
pub const VENV_COMPONENTIZE: &str = ".venv/Scripts/componentize-py.exe";

/// Makes a [`SHELL`] command run `line`. `cmd` does not parse the escapes that `arg` adds. With `/S`, it removes only the
/// outer quotes.
pub fn set_script(shell: &mut Command, line: &str) {
    shell.raw_arg(format!("/D /S /C \"{line}\""));
}

/// Waits for a build tool. Dropping the future kills its descendants too, because `cmd` and `npm.cmd` are only wrappers.
pub async fn wait_for_build(child: Child) -> io::Result<Output> {
    let pid = child.id();
    let output = pin!(child.wait_with_output());
    // This is dropped before `output`, whose process handle keeps the PID from being reused.
    let mut tree = KillTreeOnDrop(pid);

    let output = output.await;
    tree.0 = None;
    output
}

struct KillTreeOnDrop(Option<u32>);

impl Drop for KillTreeOnDrop {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            // It fails if the process has exited already.
            let _ = std::process::Command::new("taskkill").args(["/F", "/T", "/PID", &pid.to_string()]).output();
        }
    }
}
