//! Starts and supervises the runtime process.
//!
//! The runtime is a separate process so that a guest that crashes its host only restarts this node's Pods, and so that
//! the agent can exit or be killed without affecting them. It runs in its own session, and a new agent adopts it unless
//! its binary or its settings differ. A pidfd reports its exit and a pipe its readiness.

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

use fs_utils::pid_file::PidFile;
use nix::{fcntl::OFlag, unistd::pipe2};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::{Interest, unix::AsyncFd};
use tokio_util::sync::CancellationToken;

/// How long the runtime may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The polling interval for a runtime that a previous agent started, whose readiness pipe is lost.
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A runtime that ran this long is restarted without backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// The maximum backoff for a runtime that keeps crashing.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A larger log is rotated when the runtime starts.
const LOG_BYTES_MAX: u64 = 10 << 20;
/// How long an outdated runtime may take to exit. It drains Wasm containers and CRI calls for 5 s each.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);
/// Makes a runtime stop Linux containers too when it is terminated.
pub(crate) const END_CONTAINERS_FLAG: &str = "--end-containers";

/// The runtime's command line.
#[derive(Debug, Clone)]
pub struct RuntimeCommand {
    /// The `coracle` binary.
    pub executable: PathBuf,
    /// The runtime's state and image directory.
    pub root: PathBuf,
    /// The CRI socket.
    pub socket: PathBuf,
    /// The socket on which the proxy hands off connections.
    pub handoff_socket: PathBuf,
    /// The socket on which the agent relays requests to the cluster registry.
    pub registry_socket: PathBuf,
    /// The Pod CIDR. If `None`, the kubelet sets it over CRI.
    pub pod_cidr: Option<String>,
    /// The MTU of Pod links, which selects the kernel datapath.
    pub kernel_pod_mtu: Option<u32>,
    /// Additional arguments, such as registry options.
    pub arguments: Vec<String>,
}

impl RuntimeCommand {
    /// Returns the arguments, except for the readiness pipe.
    fn command_line(&self) -> Vec<OsString> {
        let paths = [
            ("--root", &self.root),
            ("--socket", &self.socket),
            ("--handoff-socket", &self.handoff_socket),
            ("--registry-socket", &self.registry_socket),
        ];

        let mut words: Vec<OsString> = vec!["runtime".into(), "serve".into()];
        words.extend(paths.into_iter().flat_map(|(flag, path)| [flag.into(), path.into()]));
        words.extend(self.pod_cidr.iter().flat_map(|cidr| ["--pod-cidr".into(), cidr.into()]));
        words.extend(self.arguments.iter().map(OsString::from));
        if let Some(mtu) = self.kernel_pod_mtu {
            words.extend(["--datapath", "kernel", "--pod-mtu", &mtu.to_string()].map(OsString::from));
        }
        words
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
}

impl RuntimeProcess {
    /// Adopts the runtime that serves `command.socket`, or starts one and waits until it serves. A runtime with another binary
    /// or other settings is replaced, which restarts Wasm containers but not Linux containers.
    ///
    /// # Errors
    /// If it fails to start or does not become ready.
    pub async fn ensure(command: RuntimeCommand) -> Result<Self, RuntimeProcessError> {
        let started_at = Instant::now();
        loop {
            if let Some((process, pid)) = adopt(&command) {
                let runtime = Self { command: command.clone(), process, pid, since: Instant::now() };
                let difference = fingerprint::difference(pid, &command).unwrap_or_else(|error| {
                    // That is no reason to restart the Wasm Pods.
                    tracing::warn!(pid, %error, "failed to check whether the running runtime is up to date");
                    None
                });
                let Some(changed) = difference else {
                    tracing::info!(pid, "adopted the running runtime");
                    return Ok(runtime);
                };

                tracing::warn!(pid, changed, "replacing the runtime; Wasm containers will restart");
                runtime.stop_for_replacement().await;
            }

            // A runtime that a previous agent was starting is about to become ready or exit.
            let is_starting = || started_at.elapsed() < START_TIMEOUT && has_runtime(&command.root);
            if !is_starting() {
                let started = Self::start(command.clone()).await;
                if started.is_ok() || !is_starting() {
                    return started;
                }
            }
            tokio::time::sleep(ADOPTION_POLL_INTERVAL).await;
        }
    }

    async fn start(command: RuntimeCommand) -> Result<Self, RuntimeProcessError> {
        fs::create_dir_all(&command.root).map_err(failed(format!("create {}", command.root.display())))?;
        let log_path = command.root.join("runtime.log");
        let log = open_log(&log_path).map_err(failed(format!("open {}", log_path.display())))?;
        let (ready, ready_fd) = pipe2(OFlag::O_CLOEXEC).map_err(|error| failed("create a pipe")(error.into()))?;
        let pid = spawn(&command, log, &ready_fd).map_err(failed(format!("start {}", command.executable.display())))?;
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
        Ok(Self { command, process, pid, since: Instant::now() })
    }

    /// The runtime's PID.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Restarts the runtime whenever it exits, until `stop`. Then terminates it if `end_with_agent` is set.
    pub async fn supervise(mut self, stop: CancellationToken, end_with_agent: bool) {
        loop {
            tokio::select! {
                () = stop.cancelled() => {
                    if end_with_agent {
                        self.stop(Signal::TERM).await;
                    }
                    return;
                }
                _ = self.process.ready(Interest::READABLE) => {}
            }

            tracing::error!(pid = self.pid, "the runtime exited; restarting it");
            let mut backoff =
                if self.since.elapsed() < STABLE_UPTIME { Duration::from_millis(50) } else { Duration::ZERO };
            self = loop {
                // Only a crash loop backs off.
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(backoff), if !backoff.is_zero() => {}
                    () = std::future::ready(()), if backoff.is_zero() => {}
                }
                match Self::ensure(self.command.clone()).await {
                    Ok(runtime) => break runtime,
                    Err(error) => {
                        tracing::error!(%error, "failed to start the runtime; retrying");
                        backoff = (backoff * 2).clamp(Duration::from_millis(100), MAX_BACKOFF);
                    }
                }
            };
        }
    }

    /// Stops an outdated runtime, and leaves its Linux containers to the next one.
    async fn stop_for_replacement(&self) {
        // Only SIGKILL keeps the runtime of a crashed `coracle up` from stopping them.
        let ends_containers = fingerprint::has_entry(self.pid, "cmdline", END_CONTAINERS_FLAG.as_ref());
        if ends_containers.unwrap_or(false)
            || tokio::time::timeout(REPLACE_TIMEOUT, self.stop(Signal::TERM)).await.is_err()
        {
            self.stop(Signal::KILL).await;
        }
    }

    /// Sends `signal` and waits for the exit.
    async fn stop(&self, signal: Signal) {
        if pidfd_send_signal(self.process.get_ref(), signal).is_ok() {
            // Polling a valid pidfd cannot fail.
            let _ = self.process.ready(Interest::READABLE).await;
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
    PidFile::is_locked(&root.join("runtime.pid"))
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
fn spawn(command: &RuntimeCommand, log: File, ready_fd: &OwnedFd) -> io::Result<i32> {
    let mut process = Command::new(&command.executable);
    process
        .args(command.command_line())
        .args(["--ready-fd", &ready_fd.as_raw_fd().to_string()])
        .env(fingerprint::VARIABLE, fingerprint::of(command))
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
