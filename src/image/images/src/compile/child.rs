//! The child process that handles untrusted binaries, with the lowest CPU priority and the highest OOM score.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write},
    path::Path,
    process::Stdio,
    time::Duration,
};

use tokio::{io::AsyncWriteExt, process::Command};

use super::CompileError;

/// The largest known guest (Python, 25 MB) takes 30 s of CPU. The margin is for slow and busy nodes.
pub(super) const COMPILE_TIMEOUT: Duration = Duration::from_secs(300);
const MESSAGE_BYTES_MAX: usize = 2000;
/// The child's exit code when the input is not valid WebAssembly.
pub(super) const EXIT_INVALID: i32 = 65;

/// Runs a subcommand of `coracle runtime` that handles untrusted binaries, and returns its stdout.
pub(crate) async fn run_child(program: &Path, arguments: &[&OsStr], stdin: &[u8]) -> Result<Vec<u8>, CompileError> {
    let mut child = Command::new(program)
        .arg("runtime")
        .args(arguments)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(CompileError::io("start", program))?;

    let mut pipe = child.stdin.take().expect("stdin is piped");
    let write = async move {
        // If the child exits early, its status has the cause.
        let _ = pipe.write_all(stdin).await;
    };
    let finish = async { tokio::join!(write, child.wait_with_output()).1 };
    let result = tokio::time::timeout(COMPILE_TIMEOUT, finish)
        .await
        .map_err(|_| CompileError::Timeout)?
        .map_err(CompileError::Wait)?;

    let stderr =
        String::from_utf8_lossy(&result.stderr[..result.stderr.len().min(MESSAGE_BYTES_MAX)]).trim().to_owned();
    match result.status.code() {
        Some(0) => Ok(result.stdout),
        Some(EXIT_INVALID) => Err(CompileError::Invalid(stderr)),
        Some(code) => Err(CompileError::Exited { code, stderr }),
        None => Err(CompileError::Killed { status: result.status, stderr }),
    }
}

/// The other side of [`run_child`].
pub(crate) fn child_main(work: impl FnOnce() -> Result<(), CompileError>) -> i32 {
    // Best effort: if either fails, other workloads merely run slower.
    let _ = rustix::process::nice(19);
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    match work() {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            if matches!(error, CompileError::Invalid(_)) { EXIT_INVALID } else { 1 }
        }
    }
}
