//! The child process that handles untrusted binaries, with limited CPU time and file size, and the highest OOM score.
//!
//! It confines itself to its open files before it reads them, and the parent does not trust its output.
//!
//! It has no limit on wall time, so a busy node compiles slowly instead of failing.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write},
    os::unix::process::ExitStatusExt,
    path::Path,
    process::Stdio,
    thread,
    time::Duration,
};

use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
};

use super::CompileError;
use crate::files::PROGRAM_BYTES_MAX;

/// For all threads together. The largest known guest (Python, 25 MB) takes 30 s, and the margin is for slow CPUs.
pub(super) const CPU_SECONDS_MAX: u64 = 1200;
/// Native code is a few times the size of its program.
const FILE_BYTES_MAX: u64 = 4 * PROGRAM_BYTES_MAX;
/// A child that uses no CPU time for this long hangs.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// As for the threads that serve guests' requests: a third of the weight of the control plane's threads.
const NICE: i32 = 5;
/// The index of `utime` among the fields of `/proc/PID/stat` that follow the command. `stime` is next.
const UTIME_FIELD: usize = 11;
const MESSAGE_BYTES_MAX: u64 = 2000;
/// The child's exit code when the input is not valid WebAssembly.
pub(super) const EXIT_INVALID: i32 = 65;

/// Runs a subcommand of `coracle runtime` that handles untrusted binaries, and returns its stdout.
pub(crate) async fn run_child(program: &Path, arguments: &[&OsStr], stdin: &[u8]) -> Result<Vec<u8>, CompileError> {
    let mut child = Command::new(program)
        .arg("runtime")
        .args(arguments)
        .env_clear()
        // The child cannot read the CPU limit of its cgroup.
        .env("RAYON_NUM_THREADS", thread::available_parallelism().map_or(1, usize::from).to_string())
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
    let stdout = read_up_to(child.stdout.take().expect("stdout is piped"), PROGRAM_BYTES_MAX);
    let stderr = read_up_to(child.stderr.take().expect("stderr is piped"), MESSAGE_BYTES_MAX);
    let pid = child.id();
    let finish = async { tokio::join!(write, stdout, stderr, child.wait()) };
    let ((), stdout, stderr, status) = tokio::select! {
        results = finish => results,
        () = stalled(|| cpu_ticks(pid?)) => return Err(CompileError::Stalled),
    };

    let status = status.map_err(CompileError::Wait)?;
    let stdout = stdout.map_err(CompileError::Wait)?;
    let stderr = String::from_utf8_lossy(&stderr.map_err(CompileError::Wait)?.start).trim().to_owned();
    match status.code() {
        Some(0) if stdout.is_complete => Ok(stdout.start),
        Some(0) => Err(CompileError::Wait(io::ErrorKind::FileTooLarge.into())),
        Some(EXIT_INVALID) => Err(CompileError::Invalid(stderr)),
        Some(code) => Err(CompileError::Exited { code, stderr }),
        None if status.signal() == Some(Signal::XCPU.as_raw()) => Err(CompileError::CpuLimit),
        None => Err(CompileError::Killed { status, stderr }),
    }
}

struct Output {
    start: Vec<u8>,
    is_complete: bool,
}

/// Reads a pipe to its end, and discards everything after `limit` bytes.
async fn read_up_to(mut pipe: impl AsyncRead + Unpin, limit: u64) -> io::Result<Output> {
    let mut start = Vec::new();
    (&mut pipe).take(limit).read_to_end(&mut start).await?;
    let discarded = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok(Output { start, is_complete: discarded == 0 })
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

/// The other side of [`run_child`]. Only `open` can use paths, and it must not read untrusted input.
pub(crate) fn child_main<T>(
    open: impl FnOnce() -> Result<T, CompileError>,
    work: impl FnOnce(T) -> Result<(), CompileError>,
) -> i32 {
    // Best effort: if either fails, other workloads merely run slower.
    let _ = rustix::process::nice(NICE);
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    // These fail only if the inherited limit is lower. SIGXFSZ and SIGXCPU would dump core.
    let _ = setrlimit(Resource::Fsize, Rlimit { current: Some(FILE_BYTES_MAX), maximum: Some(FILE_BYTES_MAX) });
    let _ = setrlimit(Resource::Cpu, Rlimit { current: Some(CPU_SECONDS_MAX), maximum: Some(CPU_SECONDS_MAX + 10) });
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });

    let result = open().and_then(|files| {
        confinement::confine_compiler()?;
        work(files)
    });
    match result {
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

    #[tokio::test]
    async fn output_beyond_the_limit_is_discarded() {
        for (limit, start, is_complete) in [(3, "abc", true), (2, "ab", false)] {
            let output = read_up_to(&b"abc"[..], limit).await.expect("read succeeds");
            assert_eq!((&output.start[..], output.is_complete), (start.as_bytes(), is_complete));
        }
    }

    #[test]
    fn cpu_time_of_a_process_is_readable() {
        assert!(cpu_ticks(std::process::id()).is_some());
    }
}
