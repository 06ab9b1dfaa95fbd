//! Executes the current binary, or a [`Fallback`] if that keeps failing to start.
//!
//! The launcher does not stay as a parent. It counts the start and sets an alarm, which survives the `exec` and kills a
//! release that never reaches its life cycle. The service manager then starts the launcher again.

use std::{ffi::OsString, fs, io, os::unix::process::CommandExt, path::Path, process::Command};

use cli_base::output::print_hint;
use component_base::errors::causes;
use nix::unistd::alarm;
use upgrade::{FAILED_STARTS_MAX, Fallback, Installed, Slots, State};

use super::{invocation::Invocation, launcher};
use crate::DaemonError;

/// The environment variable with the [`Fallback`] that this process is, as JSON.
pub const VARIABLE: &str = "CORACLE_UPGRADE_FALLBACK";
/// The time in which a release must load and parse its options. The page cache lets a slow disk continue at the next start.
const LOAD_TIMEOUT_SECONDS: u32 = 30;

/// Returns only if the packaged binary has to run in this process.
pub(super) fn execute(slots: &Slots, state: &State, packaged: &Path, arguments: &[OsString]) {
    let Some(current) = &state.current else { return };
    let invocation = Invocation(arguments);
    let is_role = invocation.role().is_some();
    let is_watched = is_role && slots.reports_starts(current);
    let is_present = slots.has_binary(current);

    let is_counted = is_watched || (is_role && !is_present);
    let failed = if is_counted { slots.count_start(&context(current, &invocation)) } else { 0 };
    let (tries_current, fallbacks) = slots.candidates(state, failed);

    let cause = if !is_present {
        "its binary is missing or empty".to_owned()
    } else if tries_current {
        let error = exec(launcher::command(&slots.binary(current), packaged, arguments), is_watched);
        format!("failed to run its binary: {error}")
    } else {
        format!("it failed to start {FAILED_STARTS_MAX} times; see the host's log")
    };

    for binary in fallbacks {
        let path = binary.as_ref().map_or_else(|| packaged.to_owned(), |binary| slots.binary(binary));
        print_hint(&format!("warning: running {} instead of version {}: {cause}", path.display(), current.version));

        let fallback = Fallback { failed: current.clone(), cause: cause.clone(), binary };
        let mut command = launcher::command(&path, packaged, arguments);
        command.env(VARIABLE, serde_json::json!(fallback).to_string());
        let error = exec(command, is_role && fallback.binary.is_some());
        print_hint(&format!("warning: failed to run {}: {error}", path.display()));
    }
}

fn exec(mut command: Command, has_timeout: bool) -> io::Error {
    if has_timeout {
        alarm::set(LOAD_TIMEOUT_SECONDS);
    }
    let error = command.exec();
    cancel_timeout();
    error
}

/// Describes the circumstances of a start. Failures add up only within one boot, so a power cut is none, and with one
/// configuration, so the current binary gets the first try after a correction.
fn context(current: &Installed, invocation: &Invocation<'_>) -> String {
    /// The index of `starttime` among the fields after the command.
    const START_TIME: usize = 19;

    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    // A system container has the boot ID of its host.
    let init = fs::read_to_string("/proc/1/stat").unwrap_or_default();
    let init_start = init.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(START_TIME));
    let config = invocation.config_text(|name| std::env::var_os(name));
    format!("{boot_id} {init_start:?} {} {:?} {config}", current.sha256, invocation.0)
}

/// Cancels the launcher's alarm.
pub(super) fn cancel_timeout() {
    alarm::cancel();
}

/// Returns the fallback that this process is.
pub(super) fn running() -> Option<Fallback> {
    serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()
}

/// Returns whether an error is due to the configuration, the network or the disk. If such a fault ended just before the
/// start of a fallback, the release would get the blame.
pub(super) fn is_fault_of_host(error: &DaemonError) -> bool {
    use io::ErrorKind::{AddrNotAvailable, NetworkUnreachable, QuotaExceeded, ReadOnlyFilesystem, StorageFull};

    let is_configuration =
        matches!(error, DaemonError::Cli(_) | DaemonError::NodeConfig(_) | DaemonError::UpgradeKey(_));
    let mut kinds = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    is_configuration
        || kinds.any(|kind| {
            matches!(kind, AddrNotAvailable | NetworkUnreachable | QuotaExceeded | ReadOnlyFilesystem | StorageFull)
        })
}
