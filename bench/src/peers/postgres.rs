//! A PostgreSQL server whose commits wait until a standby has synced them.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::chown,
    path::{self, Path},
};

use nemesis::machines::namespaces;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::Command;

use super::Daemon;
use crate::{Arguments, command, deadline::poll, error::BenchError};

/// PostgreSQL does not run as root.
const NOBODY: u32 = 65534;

/// A running primary and its standby, killed on drop.
pub struct Postgres {
    pub url: String,
    daemons: [Daemon; 2],
    _dir: TempDir,
}

impl Postgres {
    /// Starts servers without authentication, so `address` must be on loopback or in the testbed's network namespace.
    pub async fn start(arguments: &Arguments, address: SocketAddr) -> Result<Self, BenchError> {
        let temp_dir = arguments.temp_dir()?;
        let dir = temp_dir.path();
        if namespaces::is_root() {
            chown(dir, Some(NOBODY), Some(NOBODY)).map_err(BenchError::file(dir))?;
        }
        let postgres = path::absolute(&arguments.postgres).map_err(BenchError::file(&arguments.postgres))?;
        let write = |file: &str, text: &str| fs::write(dir.join(file), text).map_err(BenchError::file(dir.join(file)));

        // A copy of a stopped server's directory is a valid base backup.
        let mut initdb = unprivileged(&postgres.with_file_name("initdb"), dir);
        command::output(initdb.args(["--pgdata=primary", "--username=app", "--no-locale", "--encoding=UTF8"])).await?;
        write("primary/pg_hba.conf", "host all all all trust\nhost replication all all trust\n")?;
        command::output(unprivileged(Path::new("cp"), dir).args(["-a", "primary", "standby"])).await?;
        write("standby/standby.signal", "")?;

        let mut primary = unprivileged(&postgres, dir);
        primary.args(["-D", "primary", "-h", &address.ip().to_string(), "-p", &address.port().to_string()]);
        primary.args(["--unix_socket_directories=", "--synchronous_standby_names=*"]);
        let mut primary = Daemon::spawn(arguments, dir, "postgres", &mut primary)?;
        wait_for_log(&mut primary, "ready to accept connections").await?;

        let url = format!("postgres://app@{address}/postgres?sslmode=disable");
        let mut standby = unprivileged(&postgres, dir);
        standby.args(["-D", "standby", "-h", "", "-k"]).arg(fs::canonicalize(dir).map_err(BenchError::file(dir))?);
        let standby = Daemon::spawn(arguments, dir, "standby", standby.arg(format!("--primary_conninfo={url}")))?;
        wait_for_log(&mut primary, "is now a synchronous standby").await.map_err(|error| standby.log.explain(error))?;

        Ok(Self { url, daemons: [primary, standby], _dir: temp_dir })
    }

    /// Shuts both servers down. Unlike a kill, that releases their shared memory.
    pub async fn stop(self) -> Result<(), BenchError> {
        for mut daemon in self.daemons {
            command::stop(&mut daemon.child, Signal::QUIT).await?;
        }
        Ok(())
    }
}

fn unprivileged(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(dir);
    if namespaces::is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

async fn wait_for_log(daemon: &mut Daemon, message: &str) -> Result<(), BenchError> {
    let log = daemon.log.clone();
    daemon.wait_until(poll(message, async || Ok(log.read().contains(message).then_some(())))).await
}
