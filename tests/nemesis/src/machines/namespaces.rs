//! The sandbox: re-executes this binary as root of a user namespace, with new network, mount and PID namespaces.
//!
//! It needs no privileges and changes nothing on the host. However the binary exits, the kernel kills every process in
//! the sandbox.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::fd::{AsRawFd, OwnedFd},
    process::{Command, ExitStatus},
    thread,
};

use nix::sched::{CloneFlags, unshare};

/// Environment variable that is set inside the sandbox.
const INSIDE: &str = "NEMESIS_INSIDE";

/// Whether this process runs inside the sandbox.
pub fn inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Whether this process is root on the host, which Linux containers require.
pub fn is_root() -> bool {
    // Only the initial user namespace maps all UIDs.
    let users = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    nix::unistd::geteuid().is_root() && users.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Runs this binary in the sandbox with `arguments` and waits for it. The host's Coracle configuration is ignored.
///
/// # Errors
/// Fails if `setpriv` (util-linux) cannot be started. If the kernel denies a namespace, `unshare` prints the error and
/// exits with a failure status.
pub fn run_inside<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> io::Result<ExitStatus> {
    enter(&["--user", "--map-root-user"], arguments)
}

/// Like [`run_inside`], but without a user namespace, so root stays root on the host ([`is_root`]).
///
/// # Errors
/// See [`run_inside`].
pub fn run_inside_as_root<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> io::Result<ExitStatus> {
    enter(&[], arguments)
}

fn enter<A: AsRef<OsStr>>(user_flags: &[&str], arguments: impl IntoIterator<Item = A>) -> io::Result<ExitStatus> {
    let program = std::env::current_exe()?;
    // `unshare` ignores SIGINT and would outlive the thread that waits for it, hence `--pdeathsig`.
    Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare"])
        .args(user_flags)
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .arg(program)
        .args(arguments)
        .env(INSIDE, "yes")
        .env("CORACLE_CONFIG", "/dev/null")
        .env("CORACLE_POD_LOGS_DIR", "data-dir")
        .status()
        .map_err(|error| io::Error::new(error.kind(), format!("failed to run setpriv (util-linux): {error}")))
}

/// A file descriptor that keeps a network namespace alive.
#[derive(Debug)]
pub struct Network(OwnedFd);

impl Network {
    /// Opens the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if `/proc` is not mounted.
    pub fn own() -> io::Result<Self> {
        Ok(Self(File::open("/proc/thread-self/ns/net")?.into()))
    }

    /// Opens another process's network namespace.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        Ok(Self(File::open(format!("/proc/{pid}/ns/net"))?.into()))
    }

    /// Creates a network namespace that has only a loopback device, which is down.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN`, for example outside the sandbox.
    pub fn new() -> io::Result<Self> {
        // `unshare` affects the calling thread, so use a temporary one. The descriptor keeps the namespace alive.
        thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Ok(Self(File::open("/proc/thread-self/ns/net")?.into()))
        })
        .join()
        .expect("the thread does not panic")
    }

    /// A path by which other processes can open the namespace.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Moves the calling thread into the namespace permanently.
    ///
    /// # Errors
    /// Fails if `setns` fails.
    pub fn enter(&self) -> io::Result<()> {
        Ok(nix::sched::setns(&self.0, CloneFlags::CLONE_NEWNET)?)
    }

    /// Builds a command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path())).arg("--").arg(program);
        command
    }
}
