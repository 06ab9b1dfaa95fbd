//! Real database servers on loopback, from the packages that `scripts/setup.sh` installs.

use std::{
    fs,
    os::unix::fs::chown,
    path::Path,
    process::Command,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

use crate::{Process, server_process::write_server_certificate, tool};

/// The user and group that run PostgreSQL when the tests run as root.
const NOBODY: u32 = 65534;

/// An empty Redis server, stopped on drop.
pub struct RedisServer {
    _process: Process,
    _dir: TempDir,
    /// The plaintext port on 127.0.0.1.
    pub port: u16,
    /// The TLS port on 127.0.0.1.
    pub tls_port: u16,
    /// The CA of the server's certificate, which is valid for 127.0.0.1 only.
    pub ca_pem: String,
}

impl RedisServer {
    /// Starts a server and waits until it accepts connections.
    ///
    /// # Panics
    /// Panics if the server is not installed or fails to start.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let ca_pem = write_server_certificate(dir.path());

        let (process, [port, tls_port]) =
            Process::start::<2>("Ready to accept connections", Signal::KILL, |[port, tls]| {
                let mut command = Command::new(tool("redis-server"));
                command.current_dir(dir.path()).args(["--bind", "127.0.0.1", "--save", ""]);
                command.args(["--port", &port.to_string(), "--tls-port", &tls.to_string(), "--tls-auth-clients", "no"]);
                command.args(["--tls-cert-file", "server.crt", "--tls-key-file", "server.key"]);
                command
            });
        Self { _process: process, _dir: dir, port, tls_port, ca_pem }
    }

    /// Returns the `redis://` URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Publishes a message.
    ///
    /// # Panics
    /// Panics if the client fails.
    pub fn publish(&self, channel: &str, message: &str) {
        let client =
            Command::new(tool("redis-cli")).args(["-p", &self.port.to_string(), "publish", channel, message]).output();
        assert!(client.expect("run redis-cli").status.success());
    }

    /// Returns the `rediss://` URL.
    pub fn tls_url(&self) -> String {
        format!("rediss://127.0.0.1:{}", self.tls_port)
    }
}

/// A PostgreSQL server with the superuser `app` and the password `secret`, stopped on drop. TLS is optional.
pub struct PostgresServer {
    _process: Process,
    _dir: TempDir,
    /// The port on 127.0.0.1.
    pub port: u16,
    /// The CA of the server's certificate, which is valid for 127.0.0.1 only.
    pub ca_pem: String,
}

impl PostgresServer {
    /// Returns the server that another test is using, or starts one. Tests share it because `initdb` takes a second, so
    /// they must use distinct table names.
    ///
    /// # Panics
    /// Panics if the server is not installed or fails to start.
    pub fn shared() -> Arc<Self> {
        static RUNNING: Mutex<Weak<PostgresServer>> = Mutex::new(Weak::new());

        let mut running = RUNNING.lock();
        let server = running.upgrade().unwrap_or_else(|| Arc::new(Self::start()));
        *running = Arc::downgrade(&server);
        server
    }

    /// Returns the URL of the database `postgres`, without TLS.
    pub fn url(&self) -> String {
        format!("postgres://app:secret@127.0.0.1:{}/postgres?sslmode=disable", self.port)
    }

    fn start() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let ca_pem = write_server_certificate(dir.path());
        fs::write(dir.path().join("password"), "secret").expect("write password");
        if geteuid().is_root() {
            for name in [".", "server.crt", "server.key", "password"] {
                chown(dir.path().join(name), Some(NOBODY), Some(NOBODY)).expect("chown");
            }
        }

        let mut initdb = postgres_command("initdb", dir.path());
        initdb.args(["--username=app", "--pwfile=password", "--auth=scram-sha-256"]);
        let output = initdb.args(["--no-sync", "--no-locale", "--encoding=UTF8"]).output().expect("run initdb");
        assert!(output.status.success(), "initdb failed: {}", String::from_utf8_lossy(&output.stderr));

        // SIGQUIT is the immediate shutdown, which also stops the server's child processes.
        let (process, [port]) = Process::start::<1>("ready to accept connections", Signal::QUIT, |[port]| {
            let mut command = postgres_command("postgres", dir.path());
            command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "--unix_socket_directories="]);
            command.args(["--fsync=off", "--shared_buffers=16MB"]);
            command.args(["--ssl=on", "--ssl_cert_file=../server.crt", "--ssl_key_file=../server.key"]);
            command
        });
        Self { _process: process, _dir: dir, port, ca_pem }
    }
}

/// Returns a command for the cluster in `dir`.
fn postgres_command(program: &str, dir: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if geteuid().is_root() {
        // PostgreSQL does not run as root, and another user needs a capability to reach a checkout in a private
        // directory. Without the secure bit, `access` would ignore the capability.
        command.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}")]).arg("--clear-groups");
        command.args([
            "--securebits=+no_setuid_fixup",
            "--inh-caps=+dac_read_search",
            "--ambient-caps=+dac_read_search",
        ]);
    }
    command.arg(tool(program)).current_dir(dir).args(["-D", "data"]);
    command
}

/// A MariaDB server with the user `app`, the password `secret` and the database `app`, stopped on drop. TLS is optional.
pub struct MariaDbServer {
    _process: Process,
    _dir: TempDir,
    /// The port on 127.0.0.1.
    pub port: u16,
    /// The CA of the server's certificate, which is valid for 127.0.0.1 only.
    pub ca_pem: String,
}

impl MariaDbServer {
    /// Starts a server and waits until it accepts connections.
    ///
    /// # Panics
    /// Panics if the server is not installed or fails to start.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let ca_pem = write_server_certificate(dir.path());
        let init =
            "CREATE DATABASE IF NOT EXISTS app CHARSET utf8mb4;\nGRANT ALL ON *.* TO app@'%' IDENTIFIED BY 'secret';\n";
        fs::write(dir.path().join("init.sql"), init).expect("write script");

        let option = |name: &str, file: &str| format!("--{name}={}", dir.path().join(file).display());
        let command = |program: &str| {
            let mut command = Command::new(tool(program));
            command.args(["--no-defaults", &option("datadir", "data"), &option("tmpdir", ""), "--skip-name-resolve"]);
            command.args(["--innodb-log-file-size=4M", "--innodb-buffer-pool-size=16M", "--innodb-use-native-aio=0"]);
            command
        };
        let output = command("mariadb-install-db").arg("--skip-test-db").output().expect("run mariadb-install-db");
        assert!(output.status.success(), "mariadb-install-db failed: {output:?}");

        let (process, [port]) = Process::start::<1>("ready for connections", Signal::KILL, |[port]| {
            let mut command = command("mariadbd");
            command.args(geteuid().is_root().then_some("--user=root"));
            command.args(["--bind-address=127.0.0.1", &format!("--port={port}"), &option("socket", "socket")]);
            command.args([
                option("init-file", "init.sql"),
                option("ssl-cert", "server.crt"),
                option("ssl-key", "server.key"),
            ]);
            command
        });
        Self { _process: process, _dir: dir, port, ca_pem }
    }

    /// Returns the URL of the database, without TLS.
    pub fn url(&self) -> String {
        format!("mysql://app:secret@127.0.0.1:{}/app", self.port)
    }
}
