//! Re-executes this binary in its own mount namespace, so that an unprivileged user can mount FUSE and no mount is left
//! behind.

use std::{env, ffi::OsString, fs::File, io, os::unix::process::CommandExt, process::Command};

/// Environment variable that is set inside the namespace.
const INSIDE: &str = "POWER_CUTS_INSIDE";

/// Whether this process runs inside the namespace.
pub fn inside() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Builds a command that runs this binary with `arguments` inside the namespace. The host's Coracle configuration is
/// ignored.
///
/// # Errors
/// Fails if the path of this binary cannot be determined.
pub fn command(arguments: impl IntoIterator<Item = OsString>) -> io::Result<Command> {
    let mut command = Command::new("unshare");
    if !nix::unistd::geteuid().is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--mount", "--"]).arg(env::current_exe()?).args(arguments);
    command.env(INSIDE, "1").env("CORACLE_CONFIG", "/dev/null");
    Ok(command)
}

/// Replaces this process with the same command inside the namespace.
///
/// # Errors
/// Returns only if the exec fails.
pub fn enter() -> io::Error {
    match command(env::args_os().skip(1)) {
        Ok(mut command) => command.exec(),
        Err(error) => error,
    }
}

/// The reason why FUSE cannot be mounted on this host, if there is one.
pub fn obstacle() -> Option<String> {
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        return Some(format!("failed to open /dev/fuse: {error}"));
    }

    let probe = command([]).and_then(|inside| {
        let arguments: Vec<OsString> =
            inside.get_args().take_while(|argument| *argument != "--").map(Into::into).collect();
        Command::new("unshare").args(arguments).args(["--", "true"]).output()
    });

    match probe {
        Ok(output) if output.status.success() => None,
        Ok(output) => {
            Some(format!("failed to create a mount namespace: {}", String::from_utf8_lossy(&output.stderr).trim()))
        }
        Err(error) => Some(format!("failed to run unshare: {error}")),
    }
}
