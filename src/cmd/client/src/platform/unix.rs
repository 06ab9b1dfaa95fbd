//! Linux and macOS.

pub use std::os::unix::fs::{FileExt, symlink};
use std::{env, io, process::Output};

use futures::{Stream, stream};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::{
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
};

pub const HOME_VARIABLE: &str = "HOME";
pub const BROWSER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
pub const SHELL: &str = "/bin/sh";
pub const NPM: &str = "npm";
/// The suffix of the commands that npm installs.
pub const NPM_SUFFIX: &str = "";
pub const PYTHON: &str = "python3";
pub const VENV_PIP: &str = ".venv/bin/pip";
pub const VENV_COMPONENTIZE: &str = ".venv/bin/componentize-py";

/// Installs the handlers of SIGTERM and SIGINT, and returns a future that resolves at the first signal.
pub fn interruption() -> io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Returns a stream with an item for each change of the terminal's size.
pub fn resizes() -> io::Result<impl Stream<Item = ()> + Send> {
    let mut changes = signal(SignalKind::window_change())?;
    Ok(stream::poll_fn(move |context| changes.poll_recv(context)))
}

/// Keeps the terminal of stdin in raw mode until it is dropped.
pub struct RawTerminal(Termios);

impl RawTerminal {
    pub fn enter() -> io::Result<Self> {
        let original = tcgetattr(io::stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(original))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // It fails if the terminal has hung up.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Makes a [`SHELL`] command run `line`.
pub fn set_script(shell: &mut Command, line: &str) {
    shell.args(["-c", line]);
}

/// Waits for a build tool. It shares this process group, so it can prompt, and Ctrl-C reaches all its descendants.
pub async fn wait_for_build(child: Child) -> io::Result<Output> {
    child.wait_with_output().await
}

pub fn has_display() -> bool {
    cfg!(target_os = "macos") || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| env::var_os(name).is_some())
}

/// Lets the command survive Ctrl-C.
pub fn detach(command: &mut Command) {
    command.process_group(0);
}
