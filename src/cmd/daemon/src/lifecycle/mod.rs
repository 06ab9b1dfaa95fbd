//! The life cycle of a role.

pub mod reload;
pub mod restart;
pub mod systemd;

use client::shutdown::listen;

/// Awaits a step of the shutdown, unless a further signal arrives first. systemd waits for it, so it must be bounded.
pub async fn unless_repeated(step: impl Future<Output = ()>) {
    let step = systemd::with_extended_timeout(step);
    let Ok(repeated) = listen() else { return step.await };
    tokio::select! {
        () = step => {}
        () = repeated => {}
    }
}
