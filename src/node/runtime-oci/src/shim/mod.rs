//! The shim: a per-Pod process that is the parent of the Pod's containers.
//!
//! The shim is forked from the [`zygote`] and outlives the runtime. It reaps containers, writes their logs, and keeps
//! their exit statuses until a runtime connects. It is single-threaded and uses almost no private memory. Heavier work
//! runs in short-lived children ([`create`], [`exec`]). The log writer, with its rotation and disk budget, is
//! [`cri::log`], which the Wasm runtime uses too.
//!
//! ```text
//!   runtime ───────────────► zygote
//!      │                       │ fork
//!      └──── pod/socket ───► event_loop ── fork ──► create ── libcontainer ──► container init
//!                              ▲  ▲                 exec   ──────────────────► exec'd command
//!             SIGCHLD, pipes ──┘  └─ report: the PID, and whether exec succeeded
//! ```
//!
//! The shim lives in the namespaces that the Pod's containers share. They inherit them from it, and no other process
//! has to keep them alive.

mod attach;
mod container;
mod create;
mod error_capture;
mod event_loop;
mod exec;
mod executor;
mod namespaces;
mod pause;
mod report;
mod seccomp;
mod stdio;
mod zygote;

use std::{
    fmt::Display,
    fs, io,
    os::fd::OwnedFd,
    panic::{AssertUnwindSafe, catch_unwind},
};

use component_base::SharedClock;
use nix::{
    libc,
    sched::{CloneFlags, setns},
    sys::{
        prctl,
        signal::SigSet,
        signalfd::{SfdFlags, SignalFd},
        stat::Mode,
    },
    unistd::{chdir, getpid, setgroups, setsid},
};

use crate::message::Settings;
use event_loop::EventLoop;
use pause::PauseProcess;
use report::Reporter;
pub use zygote::run;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The OOM killer should pick the shim last, because its containers die with it.
const OOM_SCORE: &str = "-999";

/// A fatal error of the zygote or a shim.
#[derive(Debug, thiserror::Error)]
#[error("failed to {action}: {source}")]
pub struct ShimError {
    action: &'static str,
    source: io::Error,
}

fn failed<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> ShimError {
    move |source| ShimError { action, source: source.into() }
}

/// Runs a Pod's shim until it is shut down. The process must be single-threaded.
///
/// # Errors
/// Fails if an essential syscall fails.
fn run_shim(
    settings: Settings,
    listener: OwnedFd,
    network: Option<OwnedFd>,
    clock: SharedClock,
) -> Result<(), ShimError> {
    // Leave the runtime's cgroup, which a service manager kills when the service stops. The shim does this itself
    // because the runtime may die first.
    settings
        .shim_cgroup
        .enter(getpid().as_raw())
        .map_err(io::Error::other)
        .map_err(failed("enter the Pod's cgroup"))?;
    if let Some(network) = network {
        setns(network, CloneFlags::CLONE_NEWNET).map_err(failed("enter the Pod's network namespace"))?;
    }

    // Detach from the runtime's session and drop its supplementary groups.
    setsid().map_err(failed("create a session"))?;
    setgroups(&[]).map_err(failed("clear supplementary groups"))?;
    chdir("/").map_err(failed("chdir to /"))?;
    nix::sys::stat::umask(Mode::from_bits_truncate(0o022));
    prctl::set_child_subreaper(true).map_err(failed("become a subreaper"))?;
    let _ = prctl::set_name(c"coracle-pod");

    // Best effort: without CAP_SYS_RESOURCE the shim keeps its inherited score.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    namespaces::enter(&settings).map_err(failed("create the Pod's namespaces"))?;
    let pause = settings.shared_processes.then(|| PauseProcess::spawn(&settings));
    let pause = pause.transpose().map_err(failed("start the pause process"))?;
    let mask = SigSet::all();
    mask.thread_block().map_err(failed("block signals"))?;
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let signals = SignalFd::with_flags(&mask, flags).map_err(failed("create a signalfd"))?;
    EventLoop::new(settings, clock, listener, signals, pause).serve().map_err(failed("poll"))
}

/// Runs `work` in a forked child, reports its failure, and exits without returning to the parent's code.
fn child<E: Display>(reporter: Reporter, work: impl FnOnce(Reporter) -> Result<(), E>) -> ! {
    let outcome = catch_unwind(AssertUnwindSafe(|| work(reporter)));
    let code = match outcome {
        Ok(Ok(())) => 0,
        Ok(Err(error)) => {
            reporter.failed(&error.to_string());
            1
        }
        Err(_panic) => {
            reporter.failed("a child of the shim panicked; see the runtime's log");
            1
        }
    };

    // SAFETY: `_exit` skips the cleanup of state inherited from the parent.
    unsafe { libc::_exit(code) }
}

/// Creates a pipe for container output with a non-blocking read end.
fn output() -> io::Result<(OwnedFd, OwnedFd)> {
    let (ours, theirs) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    rustix::fs::fcntl_setfl(&ours, rustix::fs::OFlags::NONBLOCK)?;
    Ok((ours, theirs))
}
