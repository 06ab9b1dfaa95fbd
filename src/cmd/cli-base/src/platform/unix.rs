//! Linux and macOS.

pub use std::os::unix::fs::FileExt;
use std::{env, io};

use futures::{Stream, stream};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

pub const HOME_VARIABLE: &str = "HOME";
pub const BROWSER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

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

pub fn has_display() -> bool {
    cfg!(target_os = "macos") || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| env::var_os(name).is_some())
}

/// Lets the command survive Ctrl-C.
pub fn detach(command: &mut Command) {
    command.process_group(0);
}
