//! The process of a worker.
//!
//! A worker exits when its runtime does, but not if it hangs, and it takes a moment to close its ports. Each therefore has a file in
//! `ROOT/workers`, by which the next runtime kills it and waits for its exit. The name identifies the process, and the content is its
//! [`WorkerKey`](cri::isolation::WorkerKey).

use std::{
    env, fs,
    io::{self, Write},
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use component_base::logs;
use runtime_ipc::transport::{self, Socket, frame};
use runtime_oci::WorkerCgroup;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader},
    process::{Child, Command},
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{connection::Worker, files};
use crate::worker::protocol::{LogSettings, Settings};

const DIR: &str = "workers";
/// A killed process exits later only if a filesystem does not respond.
const EXIT_TIMEOUT_SECONDS: u8 = 5;
/// Longer lines of a worker's log are split.
const LINE_BYTES_MAX: u64 = 16 << 10;
/// A worker's log is dropped for the rest of each period in which it exceeds this size.
const LOG_BYTES_MAX: usize = 4 << 20;
const LOG_PERIOD: Duration = Duration::from_secs(60);
/// The prefixes of the environment variables that a worker gets. Others may be secret.
const PASSED_VARIABLES: [&str; 4] = ["RUST_BACKTRACE", "MIMALLOC_", "LD_LIBRARY_PATH", "TOKIO_"];
/// The index of `starttime` among the fields of `/proc/PID/stat` that follow the command.
const START_TIME_FIELD: usize = 19;

/// A running worker. Dropping it kills it.
pub(super) struct Process {
    pub pid: u32,
    pub control: Socket,
    pub requests: Socket,
    child: Child,
    file: Option<PathBuf>,
    cgroup: JoinHandle<Option<WorkerCgroup>>,
}

impl Process {
    pub fn spawn(worker: &Worker) -> io::Result<Self> {
        let config = &worker.context.config;
        let (control, their_control) = transport::pair()?;
        let (requests, their_requests) = transport::pair()?;
        send_settings(worker, &control, &their_requests)?;

        let is_passed = |name: &str| PASSED_VARIABLES.iter().any(|prefix| name.starts_with(prefix));
        let mut command = Command::new(&config.command.0);
        command
            .arg0("coracle")
            .args(&config.command.1)
            .env_clear()
            // A worker cannot read the CPU quota of its cgroup.
            .env("TOKIO_WORKER_THREADS", std::thread::available_parallelism().map_or(1, usize::from).to_string())
            .envs(env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed)))
            .current_dir("/")
            .stdin(Stdio::from(their_control))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = confinement::spawn(&mut command)?;
        let pid = child.id().ok_or_else(|| io::Error::other("the process has no ID"))?;

        if let Some(stderr) = child.stderr.take() {
            tokio::spawn(forward_log(stderr, io::stderr()));
        }
        let enter_cgroup = move || {
            WorkerCgroup::enter(pid).inspect_err(|error| tracing::debug!(%error, "a Wasm worker has no cgroup")).ok()
        };
        Ok(Self {
            pid,
            control: Socket::register_duplex(control)?,
            requests: Socket::register(requests)?,
            child,
            file: create_file(&config.root, pid, &worker.key.scope.to_string()),
            cgroup: tokio::task::spawn_blocking(enter_cgroup),
        })
    }

    /// Returns the exit status, which is that of an earlier cause if there was one.
    pub async fn kill(mut self) -> Option<ExitStatus> {
        // This fails if the process has exited.
        let _ = self.child.start_kill();
        let status = timeout(Duration::from_secs(EXIT_TIMEOUT_SECONDS.into()), self.child.wait()).await.ok()?.ok()?;

        drop(self.cgroup.await);
        if let Some(file) = self.file {
            // It is missing after a handover.
            let _ = fs::remove_file(file);
        }
        Some(status)
    }
}

fn send_settings(worker: &Worker, control: &OwnedFd, requests: &OwnedFd) -> io::Result<()> {
    let config = &worker.context.config;
    let settings = Settings {
        runtime_dir: config.root.clone(),
        pool: if worker.key.is_shared() { config.pool } else { config.pool.for_tenant() },
        disk_budget: config.disk_budget,
        network: worker.network.kind(),
        rootless: files::path_rules(&config.root, &worker.key.grants),
        log: logs::settings().cloned().map(|(format, filter)| LogSettings { format, filter }),
    };

    let memory = config.node_memory.to_descriptors()?;
    let mut fds = vec![requests.as_fd()];
    fds.extend(memory.iter().map(AsFd::as_fd));
    fds.extend(worker.network.namespace().map(AsFd::as_fd));
    transport::send_now(control.as_fd(), &frame::encode_json(&settings)?, &fds)
}

/// A worker could reopen the runtime's log to read or truncate it, so it gets a pipe.
async fn forward_log(stderr: impl AsyncRead + Unpin, mut log: impl Write) {
    let mut reader = BufReader::new(stderr);
    let mut line = Vec::new();
    let mut period_start = Instant::now();
    let mut bytes = 0;
    while (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.is_ok_and(|length| length > 0) {
        if period_start.elapsed() >= LOG_PERIOD {
            period_start = Instant::now();
            bytes = 0;
        }
        if bytes < LOG_BYTES_MAX {
            // There is nowhere to report a failure of stderr.
            let _ = log.write_all(&line);
            bytes += line.len();
            if bytes >= LOG_BYTES_MAX {
                tracing::warn!("a Wasm worker logs too much; dropping its messages for up to a minute");
            }
        }
        line.clear();
    }
}

/// Returns `None` on a full or read-only disk, where a worker must start nevertheless.
fn create_file(root: &Path, pid: u32, name: &str) -> Option<PathBuf> {
    let dir = root.join(DIR);
    let path = dir.join(identity(pid)?);
    // An empty file serves the purpose too.
    let _ = fs::create_dir_all(&dir).and_then(|()| fs::write(&path, name));
    path.exists().then_some(path)
}

/// Returns `PID_STARTTIME_BOOTID`, which no other process will ever have.
fn identity(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let start_time = stat.rsplit_once(')')?.1.split_whitespace().nth(START_TIME_FIELD)?;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{pid}_{start_time}_{}", boot_id.trim()))
}

/// Kills the workers of an earlier runtime in `root`, and blocks until they have exited.
pub fn kill_orphans(root: &Path) {
    let kill = |name: &str| {
        let pid: u32 = name.split('_').next()?.parse().ok()?;
        let process = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        // The identity is read after the pidfd is open, so both belong to one process.
        (identity(pid)? == name && pidfd_send_signal(&process, Signal::KILL).is_ok()).then_some(process)
    };
    let entries = fs::read_dir(root.join(DIR)).into_iter().flatten().flatten();
    let killed = Vec::from_iter(entries.filter_map(|entry| kill(entry.file_name().to_str()?)));

    let limit = Timespec { tv_sec: EXIT_TIMEOUT_SECONDS.into(), tv_nsec: 0 };
    for process in &killed {
        if retry_on_intr(|| poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&limit))) != Ok(1) {
            tracing::warn!("a Wasm worker of the previous runtime has not exited");
            break;
        }
    }
    disown_all(root);
}

/// Removes the files of all workers.
pub(super) fn disown_all(root: &Path) {
    // The directory may not exist, and a stale file matches no process.
    let _ = fs::remove_dir_all(root.join(DIR));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[tokio::test]
    async fn log_beyond_the_rate_limit_is_dropped() {
        let mut log = Vec::new();

        forward_log(vec![b'x'; 2 * LOG_BYTES_MAX].as_slice(), &mut log).await;

        assert_eq!(log.len(), LOG_BYTES_MAX);
    }

    #[test]
    fn orphan_is_killed_but_a_process_that_reuses_a_pid_is_not() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let spawn = || std::process::Command::new("cat").stdin(Stdio::piped()).spawn().expect("a process");
        let mut orphan = spawn();
        let mut other = spawn();
        create_file(root.path(), orphan.id(), "shared").expect("a file");
        fs::write(root.path().join(DIR).join(format!("{}_1_earlier-boot", other.id())), "").expect("a stale file");

        kill_orphans(root.path());

        assert_eq!(orphan.wait().expect("an exit").signal(), Some(Signal::KILL.as_raw()));
        assert!(other.wait().expect("an exit at the end of its input").success());
        assert!(!root.path().join(DIR).exists());
    }
}
