//! Starts and supervises the runtime process.
//!
//! The runtime is a separate process so that the agent can exit or be killed without affecting this node's Pods.
//! It runs in its own session, and a new agent adopts it unless
//! its binary or its settings differ. A pidfd reports its exit, a pipe its readiness and the [`watchdog`] a hang.

mod fingerprint;

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use component_base::{Backoff, OsEntropy};
use encryption::{Key, Keyring};
use fs_utils::{data_dir, pid_file::PidFile};
use nix::{fcntl::OFlag, unistd::pipe2};
use runtime_ipc::{
    RESUME_KEY_VARIABLE, RuntimeConfig,
    protocol::Ping,
    rpc::{self, Peer},
    watchdog,
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::{Interest, unix::AsyncFd};
use tokio_util::sync::CancellationToken;

/// How long the runtime may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The polling interval for a runtime that a previous agent started, whose readiness pipe is lost.
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A runtime that ran this long is restarted without backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// The delay before restarting a runtime that keeps crashing.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// After this many crashes in quick succession, containers are not resumed, so that the kubelet backs off the one at fault.
const RESUMED_CRASHES_MAX: u32 = 5;
/// How long a runtime may take to remove all Pods when the node stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// A larger log is rotated when the runtime starts.
const LOG_BYTES_MAX: u64 = 10 << 20;
/// How long an outdated runtime may take to exit. It drains Wasm containers and CRI calls for 5 s each.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);
/// Makes a runtime stop Linux containers too when it is terminated. It is not a field of [`RuntimeConfig`], because the agents of
/// all releases look for it on the command line of a runtime that they replace.
const END_CONTAINERS_FLAG: &str = "--end-containers";

/// The runtime's command line.
#[derive(Debug, Clone)]
pub struct RuntimeCommand {
    /// The `coracle` binary.
    pub executable: PathBuf,
    /// The runtime's state and image directory.
    pub root: PathBuf,
    /// The CRI socket.
    pub socket: PathBuf,
    /// The socket on which the agent relays requests to the cluster registry.
    pub registry_socket: PathBuf,
    /// Whether the runtime stops Linux containers when it is terminated.
    pub end_containers: bool,
    /// All other settings.
    pub config: RuntimeConfig,
}

impl RuntimeCommand {
    /// Returns the arguments, except for the readiness pipe. Fails if a path in the config is not UTF-8.
    fn command_line(&self) -> io::Result<Vec<OsString>> {
        let paths = [("--root", &self.root), ("--socket", &self.socket), ("--registry-socket", &self.registry_socket)];

        let mut words: Vec<OsString> = vec!["runtime".into(), "serve".into()];
        words.extend(paths.into_iter().flat_map(|(flag, path)| [flag.into(), path.into()]));
        words.extend(self.end_containers.then(|| END_CONTAINERS_FLAG.into()));
        words.extend(["--config-json".into(), serde_json::to_string(&self.config)?.into()]);
        Ok(words)
    }
}

/// Errors from starting the runtime.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeProcessError {
    /// A syscall failed.
    #[error("failed to {what}: {source}")]
    System {
        /// The operation.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The runtime exited or timed out before it was ready.
    #[error("the runtime {what}; its log is {log}")]
    NotReady {
        /// Describes the failure.
        what: String,
        /// The runtime's log file.
        log: PathBuf,
    },
}

fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> RuntimeProcessError {
    let what = what.into();
    move |source| RuntimeProcessError::System { what, source }
}

/// A running runtime.
pub struct RuntimeProcess {
    command: RuntimeCommand,
    process: AsyncFd<OwnedFd>,
    pid: i32,
    since: Instant,
    /// The value of [`RESUME_KEY_VARIABLE`].
    resume_key: Option<String>,
}

impl RuntimeProcess {
    /// Adopts the runtime that serves `command.socket`, or starts one and waits until it serves. A runtime with another binary
    /// or other settings is replaced, which restarts only Wasm commands.
    ///
    /// # Errors
    /// If it fails to start or does not become ready.
    pub async fn ensure(command: RuntimeCommand) -> Result<Self, RuntimeProcessError> {
        Self::ensure_with_key(command, None).await
    }

    async fn ensure_with_key(
        command: RuntimeCommand,
        mut resume_key: Option<String>,
    ) -> Result<Self, RuntimeProcessError> {
        let started_at = Instant::now();
        loop {
            if let Some((process, pid)) = adopt(&command) {
                resume_key = fingerprint::variable(pid, RESUME_KEY_VARIABLE);
                let runtime = Self {
                    command: command.clone(),
                    process,
                    pid,
                    since: Instant::now(),
                    resume_key: resume_key.clone(),
                };
                let difference = fingerprint::difference(pid, &command).unwrap_or_else(|error| {
                    // That is no reason to restart the Wasm Pods.
                    tracing::warn!(pid, %error, "failed to check whether the running runtime is up to date");
                    None
                });
                let Some(changed) = difference else {
                    tracing::info!(pid, "adopted the running runtime");
                    return Ok(runtime);
                };

                tracing::warn!(pid, changed, "replacing the runtime");
                if let Some(successor) = runtime.hand_over_or_stop().await {
                    return Ok(successor);
                }
            }

            // A runtime that a previous agent was starting is about to become ready or exit.
            let is_starting = || started_at.elapsed() < START_TIMEOUT && has_runtime(&command.root);
            if !is_starting() {
                let started = Self::start(command.clone(), resume_key.clone(), &[]).await;
                if started.is_ok() || !is_starting() {
                    return started;
                }
            }
            tokio::time::sleep(ADOPTION_POLL_INTERVAL).await;
        }
    }

    /// Without the `resume_key` of its predecessor, the runtime gets a new one and resumes no container.
    async fn start(
        command: RuntimeCommand,
        resume_key: Option<String>,
        flags: &[&str],
    ) -> Result<Self, RuntimeProcessError> {
        let resume_key = resume_key.unwrap_or_else(|| Keyring::default().with(Key::generate(&OsEntropy)).encode());
        fs::create_dir_all(&command.root).map_err(failed(format!("create {}", command.root.display())))?;
        let log_path = command.root.join("runtime.log");
        let log = open_log(&log_path).map_err(failed(format!("open {}", log_path.display())))?;
        let (ready, ready_fd) = pipe2(OFlag::O_CLOEXEC).map_err(|error| failed("create a pipe")(error.into()))?;
        let pid = spawn(&command, &resume_key, flags, log, &ready_fd)
            .map_err(failed(format!("start {}", command.executable.display())))?;
        drop(ready_fd);

        let process = open_pidfd(pid).map_err(failed(format!("watch process {pid}")))?;
        let not_ready = |what: &str| RuntimeProcessError::NotReady { what: what.to_owned(), log: log_path.clone() };
        let mut ready = tokio::net::unix::pipe::Receiver::from_owned_fd(ready).map_err(failed("watch a pipe"))?;
        let mut byte = [0; 1];
        match tokio::time::timeout(START_TIMEOUT, tokio::io::AsyncReadExt::read(&mut ready, &mut byte)).await {
            Ok(Ok(1)) => {}
            Ok(_) => return Err(not_ready("exited before it was ready")),
            Err(_) => return Err(not_ready("did not become ready in time")),
        }

        tracing::info!(pid, "started the runtime");
        Ok(Self { command, process, pid, since: Instant::now(), resume_key: Some(resume_key) })
    }

    /// The runtime's PID.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Restarts the runtime whenever it exits or hangs, until `stop`. Then terminates it if `terminate` is cancelled too.
    pub async fn supervise(mut self, stop: CancellationToken, terminate: CancellationToken) {
        let mut crashes = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => {
                    if terminate.is_cancelled() {
                        self.terminate(STOP_TIMEOUT).await;
                    }
                    return;
                }
                () = self.exited() => {
                    tracing::error!(pid = self.pid, "the runtime exited; restarting it");
                }
                () = self.hung() => {
                    tracing::error!(pid = self.pid, "the runtime does not respond; restarting it");
                    self.stop(Signal::KILL).await;
                }
            }

            let was_stable = self.since.elapsed() >= STABLE_UPTIME;
            crashes = if was_stable { 1 } else { crashes + 1 };
            let resume_key = self.resume_key.take().filter(|_| crashes <= RESUMED_CRASHES_MAX);
            let mut backoff = RESTART_BACKOFF;
            self = loop {
                // A single crash is repaired at once. Only a crash loop or a failed start backs off.
                let is_first_attempt = backoff.failures() == 0;
                let delay = backoff.next_delay();
                if !(was_stable && is_first_attempt) {
                    stop.run_until_cancelled(tokio::time::sleep(delay)).await;
                }
                if stop.is_cancelled() {
                    return;
                }

                match Self::ensure_with_key(self.command.clone(), resume_key.clone()).await {
                    Ok(runtime) => break runtime,
                    Err(error) => tracing::error!(%error, "failed to start the runtime; retrying"),
                }
            };
        }
    }

    /// Starts a successor that takes over from this outdated runtime. If that is impossible, stops this one, and leaves its Linux
    /// containers to the next.
    async fn hand_over_or_stop(self) -> Option<Self> {
        if self.resume_key.is_some() {
            match Self::start(self.command.clone(), self.resume_key.clone(), &["--take-over"]).await {
                Ok(successor) => {
                    // Dropping it after its exit reaps it.
                    tokio::spawn(async move { self.exited().await });
                    return Some(successor);
                }
                Err(error) => tracing::error!(%error, "failed to hand over; Wasm containers will restart"),
            }
        }

        // Only SIGKILL keeps the runtime of `coracle up` from stopping Linux containers.
        if fingerprint::has_entry(self.pid, "cmdline", END_CONTAINERS_FLAG.as_ref()).unwrap_or(false) {
            self.stop(Signal::KILL).await;
        } else {
            self.terminate(REPLACE_TIMEOUT).await;
        }
        None
    }

    /// Sends SIGTERM, and SIGKILL after `timeout`.
    async fn terminate(&self, timeout: Duration) {
        if tokio::time::timeout(timeout, self.stop(Signal::TERM)).await.is_err() {
            self.stop(Signal::KILL).await;
        }
    }

    async fn hung(&self) {
        let socket = rpc::runtime_socket(&self.command.socket);
        let ping = Ping {};
        watchdog::hung(|| rpc::call(Peer::Runtime, &socket, &ping), || watchdog::is_busy(self.pid)).await;
    }

    async fn exited(&self) {
        // Polling a valid pidfd cannot fail.
        let _ = self.process.ready(Interest::READABLE).await;
    }

    /// Sends `signal` and waits for the exit.
    async fn stop(&self, signal: Signal) {
        if pidfd_send_signal(self.process.get_ref(), signal).is_ok() {
            self.exited().await;
        }
    }
}

impl Drop for RuntimeProcess {
    /// Reaps a runtime that this process started before it executed itself again, which ended the reaper thread.
    fn drop(&mut self) {
        use rustix::{
            fd::AsFd,
            process::{WaitId, WaitIdOptions, waitid},
        };
        // This fails for a runtime that is not a child or has been reaped.
        let _ = waitid(WaitId::PidFd(self.process.get_ref().as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }
}

/// Finds the runtime that listens on the socket. The PID comes from `SO_PEERCRED`, because a full disk may have
/// prevented writing the PID file.
fn adopt(command: &RuntimeCommand) -> Option<(AsyncFd<OwnedFd>, i32)> {
    let serving = || {
        let served = std::os::unix::net::UnixStream::connect(&command.socket).ok()?;
        Some(nix::sys::socket::getsockopt(&served, nix::sys::socket::sockopt::PeerCredentials).ok()?.pid())
    };
    let pid = serving()?;
    let process = open_pidfd(pid).ok()?;
    // The PID may have been reused before the pidfd was opened.
    (serving() == Some(pid)).then_some((process, pid))
}

/// Whether a runtime holds the directory's lock, ready or not.
fn has_runtime(root: &Path) -> bool {
    PidFile::is_locked(&root.join(data_dir::RUNTIME_LOCK))
}

fn open_pidfd(pid: i32) -> io::Result<AsyncFd<OwnedFd>> {
    let pid = Pid::from_raw(pid).ok_or_else(|| io::Error::other("not a process id"))?;
    let process = pidfd_open(pid, PidfdFlags::NONBLOCK)?;
    // SAFETY: an `OwnedFd` is open and stays the same descriptor for as long as it is owned.
    Ok(unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?)
}

/// Opens the log for appending. A large log is first rotated, replacing the previous rotated one.
fn open_log(path: &Path) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        fs::rename(path, path.with_extension("log.old"))?;
    }
    OpenOptions::new().create(true).append(true).open(path)
}

/// Starts the runtime in a new session, passing it the write end of the readiness pipe.
fn spawn(command: &RuntimeCommand, resume_key: &str, flags: &[&str], log: File, ready_fd: &OwnedFd) -> io::Result<i32> {
    let mut process = Command::new(&command.executable);
    process
        .args(command.command_line()?)
        .args(["--ready-fd", &ready_fd.as_raw_fd().to_string()])
        .args(flags)
        .env(RESUME_KEY_VARIABLE, resume_key)
        .env(fingerprint::VARIABLE, fingerprint::of(command)?)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);

    let inherit = ready_fd.as_raw_fd();

    // SAFETY: only async-signal-safe syscalls run between fork and exec, on a descriptor that stays open.
    unsafe {
        std::os::unix::process::CommandExt::pre_exec(&mut process, move || {
            rustix::process::setsid()?;
            let descriptor = rustix::fd::BorrowedFd::borrow_raw(inherit);
            rustix::io::fcntl_setfd(descriptor, rustix::io::FdFlags::empty())?;
            Ok(())
        });
    }

    let mut child = process.spawn()?;
    let pid = i32::try_from(child.id()).map_err(io::Error::other)?;

    // Reaps the child; the pidfd only observes its exit.
    std::thread::Builder::new().name("runtime-reaper".to_owned()).stack_size(64 * 1024).spawn(move || {
        let _ = child.wait();
    })?;
    Ok(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_log_is_rotated_once() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [log, old] = ["runtime.log", "runtime.log.old"].map(|name| dir.path().join(name));
        fs::write(&log, "kept").expect("write succeeds");
        assert_eq!(open_log(&log).and_then(|log| log.metadata()).expect("open succeeds").len(), 4);
        for _ in 0..2 {
            open_log(&log).and_then(|log| log.set_len(LOG_BYTES_MAX + 1)).expect("longer");
            assert_eq!(open_log(&log).and_then(|log| log.metadata()).expect("open succeeds").len(), 0);
            assert_eq!(fs::metadata(&old).expect("the rotated log").len(), LOG_BYTES_MAX + 1);
        }
    }
}
