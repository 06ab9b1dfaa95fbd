//! Runs a new binary as a child of the launcher, until the host is healthy or has to go back.
//!
//! The launcher keeps the service's PID and the listeners of the previous process. It therefore needs neither a service
//! manager nor the cluster to go back, and connections wait meanwhile. A child that has passed stops as for a reload,
//! and exits with [`PASSED`]. The launcher then executes the same binary.

use std::{io, os::unix::process::CommandExt, process::Command, time::Duration};

use cli_base::{CliError, output::print_hint, shutdown};
use futures::FutureExt;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, set_parent_process_death_signal, wait};
use upgrade::{Outcome, Slots, Trial};

use crate::{
    executor::block_on,
    lifecycle::{self, exec, systemd},
};

/// The exit code of a child that has passed. All releases share it.
pub const PASSED: u8 = 115;
/// The environment variable that marks the child. Its value is [`Trial::feature_level`].
const VARIABLE: &str = "CORACLE_UPGRADE_TRIAL";
/// The problem until the child reports one of its own.
const STARTING: &str = "it has not finished starting";

/// Returns whether this process is the child.
pub fn is_running() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Returns the highest feature level that a server in this process may advertise.
pub fn feature_level_max() -> Option<u32> {
    std::env::var(VARIABLE).ok()?.parse().ok()
}

/// Returns the result, or `None` if the process is to stop. The trial then repeats at the next start.
pub(super) fn supervise(command: Command, trial: &Trial, slots: &Slots) -> Option<Outcome> {
    let version = &trial.binary.version;
    print_hint(&format!("trying version {version}"));
    // The start after the trial reads the configuration anyway.
    exec::ignore_hangups();

    let result = block_on(systemd::with_watchdog(run_child(command, trial, slots)));
    // The previous runtime is a child of this process, and has been replaced.
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}

    let outcome = result.unwrap_or_else(|error| Some(Outcome::Failed(error.to_string())));
    if let Some(Outcome::Failed(reason)) = &outcome {
        print_hint(&format!("warning: going back from version {version}: {reason}"));
    }
    outcome
}

async fn run_child(mut command: Command, trial: &Trial, slots: &Slots) -> Result<Option<Outcome>, CliError> {
    let failed = |source| CliError::System { action: "run the new binary", source };
    let shutdown = shutdown::listen()?;
    slots.set_problem(STARTING);

    command.env(VARIABLE, trial.feature_level.to_string());
    // SAFETY: the closure makes one syscall. Without it, a child would keep the data directory locked after its
    // launcher was killed.
    unsafe { command.pre_exec(|| set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from)) };
    let mut child = tokio::process::Command::from(command).spawn().map_err(failed)?;

    let timeout = Duration::from_secs(trial.timeout_seconds);
    let outcome = tokio::select! {
        status = child.wait() => match status.map_err(failed)? {
            status if status.code() == Some(PASSED.into()) => Outcome::Upgraded,
            status => Outcome::Failed(format!("the new binary exited ({status}); see the host's log")),
        },
        reason = time_out(trial, slots) => {
            // SIGTERM would make `coracle up` stop its Pods.
            child.kill().await.map_err(failed)?;
            Outcome::Failed(reason)
        }
        () = shutdown.clone() => {
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                // The child has not been reaped, so it exists.
                let _ = kill_process(pid, Signal::TERM);
            }
            // A child that hangs is killed when the launcher exits.
            lifecycle::unless_repeated(tokio::time::timeout(timeout, child.wait()).map(drop)).await;
            return Ok(None);
        }
    };
    Ok(shutdown.now_or_never().is_none().then_some(outcome))
}

/// Returns the reason once the child has run out of time.
async fn time_out(trial: &Trial, slots: &Slots) -> String {
    let limit = trial.timeout_seconds;
    let timeout = tokio::time::sleep(Duration::from_secs(limit));

    // A repeated trial follows a boot, and may have to wait for the network or for other servers.
    if let Some(seconds) = trial.start_timeout_seconds.filter(|seconds| trial.starts == 1 && *seconds < limit) {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        if slots.problem().as_deref() == Some(STARTING) {
            return format!("the new binary did not start within {seconds} s; if the host is slow, raise --timeout");
        }
    }

    timeout.await;
    format!("the new binary was not healthy within {limit} s: {}", slots.problem().unwrap_or_default())
}
