//! A Valkey server that syncs every write before it acknowledges it.

use std::net::{SocketAddr, TcpStream};

use tempfile::TempDir;
use tokio::process::Command;

use super::Daemon;
use crate::{Arguments, command, deadline::poll, error::BenchError};

/// A running server, killed on drop.
pub struct Valkey {
    /// The product and its version, such as `Valkey 9.1.0`.
    pub name: String,
    pub address: SocketAddr,
    _daemon: Daemon,
    _dir: TempDir,
}

impl Valkey {
    /// Starts a server without authentication, so `address` must be on loopback or in the testbed's network namespace.
    pub async fn start(arguments: &Arguments, address: SocketAddr) -> Result<Self, BenchError> {
        // The output starts with `Valkey server v=9.1.0`.
        let version = command::output(Command::new(&arguments.valkey).arg("--version")).await?;
        let name = version.split_whitespace().take(3).collect::<Vec<_>>().join(" ").replace("server v=", "");

        let dir = arguments.temp_dir()?;
        let mut server = Command::new(&arguments.valkey);
        server.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
        server.args(["--protected-mode", "no", "--logfile", "/dev/stderr"]);
        server.args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir"]).arg(dir.path());

        let mut daemon = Daemon::spawn(arguments, dir.path(), "valkey", &mut server)?;
        daemon.wait_until(poll("Valkey's port", async || Ok(TcpStream::connect(address).ok()))).await?;
        Ok(Self { name, address, _daemon: daemon, _dir: dir })
    }
}
