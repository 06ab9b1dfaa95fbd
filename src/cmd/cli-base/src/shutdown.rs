//! Graceful shutdown on SIGTERM and SIGINT, or on Ctrl-C on Windows.

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};

use crate::{CliError, platform};

/// The conventional exit code of a command that Ctrl-C has interrupted.
pub const INTERRUPTED: u8 = 130;

/// Resolves once a signal has arrived. Every clone resolves, so no signal is lost between two phases of a command.
pub type Shutdown = Shared<BoxFuture<'static, ()>>;

/// Installs the signal handlers. Until then a signal kills the process, so call this before reporting readiness or
/// creating anything that needs cleanup.
///
/// # Errors
/// Fails if a handler cannot be installed.
pub fn listen() -> Result<Shutdown, CliError> {
    let received =
        platform::interruption().map_err(|source| CliError::System { action: "install signal handlers", source })?;
    Ok(received.boxed().shared())
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn signal_before_the_first_poll_reaches_every_clone() {
        let shutdown = listen().expect("install handlers");

        kill_process(getpid(), Signal::TERM).expect("send the signal");

        shutdown.clone().await;
        assert_eq!(shutdown.now_or_never(), Some(()));
    }
}
