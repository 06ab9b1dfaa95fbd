//! Executes the binary that an upgrade has installed, in place of the packaged one.
//!
//! An upgrade never changes the host's package. Every start and reload goes through the packaged binary, which is known
//! to work, and which runs a pending [trial](super::trial) first. Other subcommands are passed on too, so that they
//! match the running release.

use std::{
    ffi::OsString,
    fs, io,
    ops::ControlFlow,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

use cli_base::{CliError, output::print_hint, process::current_executable};
use upgrade::{Slots, State, running_version};

use super::{fallback, invocation::Invocation, trial};

/// The environment variable with the path of the packaged binary, in a process that it has launched.
pub const VARIABLE: &str = "CORACLE_LAUNCHER";

/// Returns `Continue` if this binary is the one to run, and `Break` after a stop signal during a trial. `arguments`
/// excludes the program's name.
///
/// # Errors
/// Fails if `/proc` is not mounted.
pub fn launch(arguments: &[OsString]) -> Result<ControlFlow<()>, CliError> {
    let invocation = Invocation(arguments);
    // A runtime and its helpers must be the binary of their parent.
    if std::env::var_os(VARIABLE).is_some() || invocation.subcommand() == Some("runtime") {
        return Ok(ControlFlow::Continue(()));
    }

    let data_dirs = invocation.data_dirs(|name| std::env::var_os(name));
    let Some(slots) = data_dirs.iter().find_map(|dir| private_slots(dir)) else { return Ok(ControlFlow::Continue(())) };
    let launcher = current_executable()?;
    if launcher.starts_with(slots.dir()) {
        return Ok(ControlFlow::Continue(()));
    }

    let state = match prepare(&slots, &launcher, arguments, invocation.role().is_some()) {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(ControlFlow::Break(())),
        Err(error) => {
            print_hint(&format!(
                "warning: failed to read {}: {error}; running the packaged binary",
                slots.dir().display()
            ));
            return Ok(ControlFlow::Continue(()));
        }
    };

    fallback::execute(&slots, &state, &launcher, arguments);
    Ok(ControlFlow::Continue(()))
}

/// Returns the state to launch with, or `None` after a shutdown. Only a role, and no other subcommand, changes it on
/// disk.
fn prepare(slots: &Slots, launcher: &Path, arguments: &[OsString], is_role: bool) -> io::Result<Option<State>> {
    let stored = slots.load()?;
    let mut state = stored.clone();
    state.observe_launcher(&fs::metadata(launcher)?, &running_version());
    if !is_role {
        return Ok(Some(state));
    }

    let trial = state.start_trial();
    // A trial whose start is not counted could repeat forever. The updater reports one that remains in the state.
    if state != stored && !save(slots, &state) {
        return Ok(Some(state));
    }
    let Some(trial) = trial else { return Ok(Some(state)) };

    let command = command(&slots.binary(&trial.binary), launcher, arguments);
    let Some(outcome) = trial::supervise(command, &trial, slots) else { return Ok(None) };
    let mut ended = state.clone();
    ended.end_trial(outcome);
    Ok(Some(if save(slots, &ended) { ended } else { state }))
}

fn save(slots: &Slots, state: &State) -> bool {
    let result = slots.save(state);
    if let Err(error) = &result {
        print_hint(&format!("warning: failed to write to {}: {error}", slots.dir().display()));
    }
    result.is_ok()
}

/// Returns the slots if they exist and only this user can write to them. Otherwise root might run another user's
/// binary.
fn private_slots(data_dir: &Path) -> Option<Slots> {
    let is_private = |slots: &Slots| {
        let metadata = fs::symlink_metadata(slots.dir());
        metadata
            .is_ok_and(|it| it.is_dir() && it.uid() == rustix::process::geteuid().as_raw() && it.mode() & 0o022 == 0)
    };
    Some(Slots::new(&fs::canonicalize(data_dir).ok()?)).filter(is_private)
}

pub(super) fn command(binary: &Path, launcher: &Path, arguments: &[OsString]) -> Command {
    let mut command = Command::new(binary);
    command.args(arguments).env(VARIABLE, launcher);
    command
}

/// Returns the packaged binary if a restart of this process has to go through it. A trial restarts its own binary
/// instead, because the launcher is still its parent.
pub fn path() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).filter(|_| !trial::is_running()).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn slots_that_others_can_write_or_redirect_are_ignored() {
        let [own, linked] = [(); 2].map(|()| tempfile::tempdir().expect("create directory"));
        let slots = Slots::new(own.path());
        slots.save(&State::default()).expect("save state");
        symlink(slots.dir(), linked.path().join(Slots::DIR)).expect("create symlink");
        assert!(private_slots(own.path()).is_some());

        assert!(private_slots(linked.path()).is_none());
        fs::set_permissions(slots.dir(), fs::Permissions::from_mode(0o770)).expect("change mode");
        assert!(private_slots(own.path()).is_none());
    }
}
