//! Real Redis and PostgreSQL servers on loopback, from the packages that `scripts/setup.sh` installs.

use std::{
    fs,
    io::{self, BufRead, BufReader},
    net::TcpListener,
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Weak},
    thread,
};

use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

/// The user and group that run PostgreSQL when the tests run as root.
const NOBODY: u32 = 65534;

/// Another process can take a free port before the server binds it.
const START_ATTEMPTS: usize = 3;

/// An empty Redis or Valkey server, stopped on drop.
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
        let program = if Path::new("/usr/bin/valkey-server").exists() { "valkey-server" } else { "redis-server" };

        let (process, [port, tls_port]) =
            Process::start::<2>("Ready to accept connections", Signal::KILL, |[port, tls]| {
                let mut command = Command::new(program);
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

/// Returns a command for the cluster in `dir`. Debian installs PostgreSQL's server programs outside `PATH`.
fn postgres_command(program: &str, dir: &Path) -> Command {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions.map(|version| version.path().join("bin").join(program)).filter(|path| path.exists()).max();

    let mut command = Command::new(installed.unwrap_or_else(|| PathBuf::from(program)));
    command.current_dir(dir).args(["-D", "data"]);
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Writes `server.crt` and `server.key`, and returns the certificate of a new CA that signed them.
fn write_server_certificate(dir: &Path) -> String {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "test CA");
    let ca_key = KeyPair::generate().expect("generate key");
    let ca_pem = ca.self_signed(&ca_key).expect("sign CA").pem();

    let key = KeyPair::generate().expect("generate key");
    let server = CertificateParams::new(["127.0.0.1".to_owned()]).expect("valid name");
    let certificate = server.signed_by(&key, &Issuer::new(ca, ca_key)).expect("sign certificate");
    fs::write(dir.join("server.crt"), certificate.pem()).expect("write certificate");
    fs::write(dir.join("server.key"), key.serialize_pem()).expect("write key");
    fs::set_permissions(dir.join("server.key"), fs::Permissions::from_mode(0o600)).expect("chmod key");
    ca_pem
}

/// A child process that receives `stop` on drop.
struct Process {
    child: Child,
    stop: Signal,
}

impl Process {
    /// Runs a server on `N` free ports, and waits until it logs `ready`.
    fn start<const N: usize>(ready: &str, stop: Signal, command: impl Fn([u16; N]) -> Command) -> (Self, [u16; N]) {
        let mut log = Vec::new();
        for _ in 0..START_ATTEMPTS {
            let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").expect("bind loopback"));
            let ports = listeners.map(|listener| listener.local_addr().expect("local address").port());

            let (reader, writer) = io::pipe().expect("create pipe");
            let stdout = writer.try_clone().expect("clone pipe");
            let child = command(ports).stdin(Stdio::null()).stdout(stdout).stderr(writer).spawn();
            let process = Self { child: child.expect("start the server; run `scripts/setup.sh test`"), stop };

            let mut lines = BufReader::new(reader).lines().map_while(Result::ok);
            if lines.by_ref().inspect(|line| log.push(line.clone())).any(|line| line.contains(ready)) {
                // A full pipe would block the server.
                thread::spawn(move || lines.for_each(drop));
                return (process, ports);
            }
        }
        panic!("the server failed to start:\n{}", log.join("\n"));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.child), self.stop);
        let _ = self.child.wait();
    }
}
