//! The final `execve` of a container's command.

use std::{
    collections::HashMap,
    ffi::CString,
    path::{Path, PathBuf},
};

use libcontainer::{
    oci_spec::runtime::{Process, Spec},
    workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError},
};
use nix::{
    errno::Errno,
    sys::signal::{SigHandler, SigSet, Signal, signal},
    unistd::{AccessFlags, access, execve},
};

use super::report::Reporter;
use crate::terminal::{Console, PtyError};

/// The reason that a command cannot be executed. The `exec` messages match runc's.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("the OCI spec has no process")]
    NoProcess,
    #[error("exec: {name:?}: stat {name}: {}", errno_message(*.errno))]
    Stat { name: String, errno: Errno },
    #[error("exec: {0:?}: is a directory")]
    IsDirectory(String),
    #[error("exec: {0:?}: permission denied")]
    NotExecutable(String),
    #[error("exec: {0:?}: executable file not found in $PATH")]
    NotInPath(String),
    #[error("exec {0}: invalid path")]
    InvalidPath(PathBuf),
    #[error(transparent)]
    Pty(PtyError),
    #[error("exec {program}: {}", errno_message(*.errno))]
    Execve { program: PathBuf, errno: Errno },
}

/// The libcontainer executor, which runs in the container's init process.
///
/// The default executor reorders environment variables and leaks Rust's ignored signals (SIGPIPE) to the command.
#[derive(Debug, Clone)]
pub struct ContainerExecutor {
    /// Receives the reason if the command cannot be executed.
    pub reporter: Reporter,
    /// The console socket, if the process needs a TTY.
    pub console: Option<Console>,
}

impl Executor for ContainerExecutor {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let found = spec.process().as_ref().ok_or(CommandError::NoProcess).and_then(find);
        match found {
            Ok(_program) => Ok(()),
            Err(error) => Err(ExecutorValidationError::ArgValidationError(self.report(&error))),
        }
    }

    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        // The environment is passed to `execve`.
        Ok(())
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let error = match spec.process() {
            Some(process) => run(process, self.console),
            None => CommandError::NoProcess,
        };
        Err(ExecutorError::Other(self.report(&error)))
    }
}

impl ContainerExecutor {
    /// Sends `error` to the shim, and returns its message for libcontainer.
    fn report(&self, error: &CommandError) -> String {
        let message = error.to_string();
        self.reporter.failed(&message);
        message
    }
}

/// Executes the command, with a TTY if `console` is set. Returns only on failure.
pub fn run(process: &Process, console: Option<Console>) -> CommandError {
    let program = match find(process) {
        Ok(program) => program,
        Err(error) => return error,
    };

    let list = |strings: &Option<Vec<String>>| -> Vec<CString> {
        // A string with a NUL byte cannot be passed to `execve`.
        strings.iter().flatten().filter_map(|string| CString::new(string.as_str()).ok()).collect()
    };
    let Ok(path) = CString::new(program.as_os_str().as_encoded_bytes()) else {
        return CommandError::InvalidPath(program);
    };
    let arguments = list(process.args());
    let environment = list(process.env());
    if let Some(Err(error)) = console.map(Console::attach_pty) {
        return CommandError::Pty(error);
    }

    reset_signals();
    let Err(errno) = execve(&path, &arguments, &environment);
    CommandError::Execve { program, errno }
}

/// Resets all signal dispositions and the signal mask to their defaults.
fn reset_signals() {
    for number in Signal::iterator().filter(|signal| !matches!(signal, Signal::SIGKILL | Signal::SIGSTOP)) {
        // SAFETY: this only restores the default disposition.
        let _ = unsafe { signal(number, SigHandler::SigDfl) };
    }
    let _ = SigSet::all().thread_unblock();
}

/// Resolves the command's executable through `PATH`.
fn find(process: &Process) -> Result<PathBuf, CommandError> {
    let name = process.args().iter().flatten().next().map(String::as_str).unwrap_or_default();
    let may_run = |path: &Path| !path.is_dir() && access(path, AccessFlags::X_OK).is_ok();
    if name.contains('/') {
        let path = Path::new(name);
        return match access(path, AccessFlags::F_OK) {
            Err(errno) => Err(CommandError::Stat { name: name.to_owned(), errno }),
            Ok(()) if path.is_dir() => Err(CommandError::IsDirectory(name.to_owned())),
            Ok(()) if !may_run(path) => Err(CommandError::NotExecutable(name.to_owned())),
            Ok(()) => Ok(path.to_owned()),
        };
    }

    let path = process.env().iter().flatten().find_map(|pair| pair.strip_prefix("PATH=")).unwrap_or_default();
    let found = path.split(':').map(|dir| Path::new(dir).join(name)).find(|path| may_run(path));
    found.filter(|_| !name.is_empty()).ok_or_else(|| CommandError::NotInPath(name.to_owned()))
}

fn errno_message(errno: Errno) -> String {
    match errno {
        Errno::ENOENT => "no such file or directory".to_owned(),
        Errno::ENOEXEC => "exec format error".to_owned(),
        Errno::EACCES => "permission denied".to_owned(),
        other => other.desc().to_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(program: &str) -> Process {
        let spec = serde_json::json!({
            "user": {}, "cwd": "/", "args": [program], "env": ["PATH=/none:/usr/bin:/bin"],
        });
        serde_json::from_value(spec).expect("a process")
    }

    #[test]
    fn executable_lookup_follows_path_and_matches_runc_errors() {
        assert!(find(&process("sh")).expect("a shell").ends_with("sh"));
        assert_eq!(find(&process("/bin/sh")).expect("a shell"), Path::new("/bin/sh"));
        let lookup_error = |program: &str| find(&process(program)).expect_err("it cannot run").to_string();
        assert_eq!(lookup_error("no-such"), r#"exec: "no-such": executable file not found in $PATH"#);
        assert_eq!(lookup_error("/no/such"), r#"exec: "/no/such": stat /no/such: no such file or directory"#);
        assert_eq!(lookup_error("/etc"), r#"exec: "/etc": is a directory"#);
        assert_eq!(lookup_error("/etc/passwd"), r#"exec: "/etc/passwd": permission denied"#);
        assert!(lookup_error("").contains("not found"));
    }
}
