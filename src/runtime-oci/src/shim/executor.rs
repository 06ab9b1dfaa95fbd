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
use crate::terminal::Console;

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
        let found = spec.process().as_ref().ok_or_else(|| "the OCI spec has no process".to_owned()).and_then(find);
        found.map(|_| ()).map_err(|message| {
            self.reporter.failed(&message);
            ExecutorValidationError::ArgValidationError(message)
        })
    }

    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        // The environment is passed to `execve`.
        Ok(())
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let run = |process| run(process, self.console);
        let message = spec.process().as_ref().map_or_else(|| "the OCI spec has no process".to_owned(), run);
        self.reporter.failed(&message);
        Err(ExecutorError::Other(message))
    }
}

/// Executes the command, with a TTY if `console` is set. Returns only on failure, with the reason.
pub fn run(process: &Process, console: Option<Console>) -> String {
    let program = match find(process) {
        Ok(program) => program,
        Err(message) => return message,
    };

    let list = |strings: &Option<Vec<String>>| -> Vec<CString> {
        // A string with a NUL byte cannot be passed to `execve`.
        strings.iter().flatten().filter_map(|string| CString::new(string.as_str()).ok()).collect()
    };
    let Ok(path) = CString::new(program.as_os_str().as_encoded_bytes()) else {
        return format!("exec {}: invalid path", program.display());
    };
    let (arguments, environment) = (list(process.args()), list(process.env()));
    if let Some(Err(message)) = console.map(Console::attach_pty) {
        return message;
    }

    reset_signals();
    let Err(errno) = execve(&path, &arguments, &environment);
    format!("exec {}: {}", program.display(), errno_message(errno))
}

/// Resets all signal dispositions and the signal mask to their defaults.
fn reset_signals() {
    for number in Signal::iterator().filter(|signal| !matches!(signal, Signal::SIGKILL | Signal::SIGSTOP)) {
        // SAFETY: this only restores the default disposition.
        let _ = unsafe { signal(number, SigHandler::SigDfl) };
    }
    let _ = SigSet::all().thread_unblock();
}

/// Resolves the command's executable through `PATH`. The error messages match runc's.
fn find(process: &Process) -> Result<PathBuf, String> {
    let name = process.args().iter().flatten().next().map(String::as_str).unwrap_or_default();
    let failed = |message: &str| Err(format!("exec: {name:?}: {message}"));
    let may_run = |path: &Path| !path.is_dir() && access(path, AccessFlags::X_OK).is_ok();
    if name.contains('/') {
        let path = Path::new(name);
        return match access(path, AccessFlags::F_OK) {
            Err(errno) => failed(&format!("stat {name}: {}", errno_message(errno))),
            Ok(()) if path.is_dir() => failed("is a directory"),
            Ok(()) if !may_run(path) => failed("permission denied"),
            Ok(()) => Ok(path.to_owned()),
        };
    }

    let path = process.env().iter().flatten().find_map(|pair| pair.strip_prefix("PATH=")).unwrap_or_default();
    let found = path.split(':').map(|dir| Path::new(dir).join(name)).find(|path| may_run(path));
    found.filter(|_| !name.is_empty()).map_or_else(|| failed("executable file not found in $PATH"), Ok)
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
        assert_eq!(find(&process("/bin/sh")), Ok("/bin/sh".into()));
        let lookup_error = |program: &str| find(&process(program)).expect_err("it cannot run");
        assert_eq!(lookup_error("no-such"), r#"exec: "no-such": executable file not found in $PATH"#);
        assert_eq!(lookup_error("/no/such"), r#"exec: "/no/such": stat /no/such: no such file or directory"#);
        assert_eq!(lookup_error("/etc"), r#"exec: "/etc": is a directory"#);
        assert_eq!(lookup_error("/etc/passwd"), r#"exec: "/etc/passwd": permission denied"#);
        assert!(lookup_error("").contains("not found"));
    }
}
