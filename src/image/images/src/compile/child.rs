//! The child process that handles untrusted binaries, with limited CPU time and the highest OOM score.
//!
//! It has no limit on wall time, so a busy node compiles slowly instead of failing.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write},
    os::unix::process::ExitStatusExt,
    path::Path,
    process::Stdio,
    time::Duration,
};

use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tokio::{io::AsyncWriteExt, process::Command};

use super::CompileError;

/// For all threads together. The largest known guest (Python, 25 MB) takes 30 s, and the margin is for slow CPUs.
pub(super) const CPU_SECONDS_MAX: u64 = 1200;
/// A child that uses no CPU time for this long hangs.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// As for the threads that serve guests' requests: a third of the weight of the control plane's threads.
const NICE: i32 = 5;
/// The index of `utime` among the fields of `/proc/PID/stat` that follow the command. `stime` is next.
const UTIME_FIELD: usize = 11;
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
    let pid = child.id();
    let finish = async { tokio::join!(write, child.wait_with_output()).1 };
    let result = tokio::select! {
        result = finish => result.map_err(CompileError::Wait)?,
        () = stalled(|| cpu_ticks(pid?)) => return Err(CompileError::Stalled),
    };

    let stderr =
        String::from_utf8_lossy(&result.stderr[..result.stderr.len().min(MESSAGE_BYTES_MAX)]).trim().to_owned();
    match result.status.code() {
        Some(0) => Ok(result.stdout),
        Some(EXIT_INVALID) => Err(CompileError::Invalid(stderr)),
        Some(code) => Err(CompileError::Exited { code, stderr }),
        None if result.status.signal() == Some(Signal::XCPU.as_raw()) => Err(CompileError::CpuLimit),
        None => Err(CompileError::Killed { status: result.status, stderr }),
    }
}

/// Resolves once `cpu_time` has not changed for [`STALL_TIMEOUT`].
async fn stalled(mut cpu_time: impl FnMut() -> Option<u64>) {
    let mut previous = cpu_time();
    loop {
        tokio::time::sleep(STALL_TIMEOUT).await;
        let current = cpu_time();
        if current == previous {
            return;
        }
        previous = current;
    }
}

fn cpu_ticks(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().skip(UTIME_FIELD).take(2).map(|ticks| ticks.parse::<u64>().ok()).sum()
}

/// The other side of [`run_child`].
pub(crate) fn child_main(work: impl FnOnce() -> Result<(), CompileError>) -> i32 {
    // Best effort: if either fails, other workloads merely run slower.
    let _ = rustix::process::nice(NICE);
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    // This fails only if the inherited limit is lower. The soft limit sends SIGXCPU, which would dump core.
    let _ = setrlimit(Resource::Cpu, Rlimit { current: Some(CPU_SECONDS_MAX), maximum: Some(CPU_SECONDS_MAX + 10) });
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });

    match work() {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            if matches!(error, CompileError::Invalid(_)) { EXIT_INVALID } else { 1 }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn child_is_stalled_only_once_its_cpu_time_stops_growing() {
        let mut samples = [0, 1, 2, 3, 3].into_iter();
        let started = Instant::now();

        stalled(|| samples.next()).await;

        assert_eq!(started.elapsed(), 4 * STALL_TIMEOUT);
    }

    #[test]
    fn cpu_time_of_a_process_is_readable() {
        assert!(cpu_ticks(std::process::id()).is_some());
    }
}
