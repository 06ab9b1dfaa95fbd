//! Mosquitto, with persistence and no queue limit. It runs in the clients' network namespace.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use tokio::{net::TcpStream, time::sleep};

use crate::{
    cluster::STEP_TIMEOUT,
    liveness::eventually,
    machines::{CLIENTS, address},
    process::Process,
};

const PORT: u16 = 1883;
const CONFIG_FILE: &str = "mosquitto.conf";

pub fn socket_address() -> SocketAddr {
    SocketAddr::from((address(CLIENTS), PORT))
}

/// A running broker. It exits with the sandbox.
#[derive(Debug)]
pub struct Broker {
    binary: PathBuf,
    dir: PathBuf,
    process: Process,
}

impl Broker {
    /// Starts `binary` with its configuration, database and log in `dir`.
    pub async fn start(binary: &Path, dir: &Path) -> Result<Self, String> {
        let config = format!(
            "user root\nallow_anonymous true\npersistence true\npersistence_location {}/\nmax_queued_messages 0\n\
             set_tcp_nodelay true\nlistener {PORT} {}\n",
            dir.display(),
            address(CLIENTS),
        );
        fs::write(dir.join(CONFIG_FILE), config).map_err(|error| format!("failed to write {CONFIG_FILE}: {error}"))?;
        Ok(Self { binary: binary.to_owned(), dir: dir.to_owned(), process: spawn(binary, dir).await? })
    }

    /// Stops the broker with SIGTERM, on which it saves its sessions, and starts it again after `downtime`.
    pub async fn restart(&mut self, downtime: Duration) -> Result<(), String> {
        let stopped = self.process.terminate_within(STEP_TIMEOUT).await;
        stopped.map_err(|error| format!("failed to stop Mosquitto: {error}"))?;
        sleep(downtime).await;
        self.process = spawn(&self.binary, &self.dir).await?;
        Ok(())
    }
}

async fn spawn(binary: &Path, dir: &Path) -> Result<Process, String> {
    let mut command = Command::new(binary);
    command.arg("-c").arg(dir.join(CONFIG_FILE));
    // Mosquitto prints no ready line to stdout.
    let process = Process::start(command, &dir.join("mosquitto.log"), "");
    let process = process.map_err(|error| format!("failed to run {}: {error}", binary.display()))?;

    let connect = || async {
        let connected = TcpStream::connect(socket_address()).await;
        connected.map_err(|error| format!("failed to connect to Mosquitto: {error}\n{}", process.log_end()))
    };
    eventually(STEP_TIMEOUT, connect).await?;
    Ok(process)
}
