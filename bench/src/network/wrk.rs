//! HTTP load from wrk.

use std::{net::SocketAddr, process::Stdio};

use nemesis::machines::namespaces::Network;
use tokio::process::Command;

use crate::{cluster::with_deadline, error::BenchError};

const CONNECTIONS: u32 = 64;

/// Requests `/` on keep-alive connections from the namespace `from`, and returns the requests per second. Any failed request is an
/// error.
pub async fn run(from: &Network, target: SocketAddr, seconds: u64) -> Result<f64, BenchError> {
    let mut command = Command::from(from.command("wrk"));
    command.args(["--threads", "1", "--connections", &CONNECTIONS.to_string(), "--timeout", "10s"]);
    command.args(["--duration", &format!("{seconds}s"), &format!("http://{target}/")]);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = with_deadline("wrk", async { output.await.map_err(BenchError::file("wrk")) }).await?;

    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let has_errors = text.contains("Socket errors") || text.contains("Non-2xx");
    let rate = text.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse().ok());
    rate.filter(|_| !has_errors).ok_or_else(|| BenchError::Other(format!("failed to load {target} with wrk:\n{text}")))
}
