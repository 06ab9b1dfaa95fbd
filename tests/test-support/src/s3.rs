//! A real MinIO on loopback.

use std::{fs, path::Path, process::Command};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::{Process, server_process::write_server_certificate, tool};

const ACCESS_KEY: &str = "coracle";
const SECRET_KEY: &str = "secret/key+1";
const READY: &str = "Docs: ";

/// Starts an [`S3Server`], or skips the test if MinIO is not installed.
#[macro_export]
macro_rules! s3_server {
    () => {{
        $crate::require_tool!("minio");
        $crate::S3Server::start()
    }};
}

/// An S3 server with TLS and the empty bucket `bucket`. It is killed on drop.
pub struct S3Server {
    process: Option<Process>,
    dir: TempDir,
    port: u16,
    /// The CA of its certificate.
    pub ca_pem: String,
}

impl S3Server {
    /// Waits until the server is ready, and panics if it fails to start.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let path = |name| dir.path().join(name);
        let ca_pem = write_server_certificate(dir.path());
        fs::write(path("ca.pem"), &ca_pem).expect("write CA");
        fs::rename(path("server.crt"), path("public.crt")).expect("rename certificate");
        fs::rename(path("server.key"), path("private.key")).expect("rename key");
        fs::create_dir_all(path("data/bucket")).expect("create bucket");

        let (process, [port]) = Process::start(READY, Signal::KILL, |[port]| command(dir.path(), port));
        Self { process: Some(process), dir, port, ca_pem }
    }

    /// Kills the server.
    pub fn stop(&mut self) {
        self.process = None;
    }

    /// Starts the server again, with its port and data.
    pub fn restart(&mut self) {
        self.stop();
        self.process = Some(Process::start(READY, Signal::KILL, |[]| command(self.dir.path(), self.port)).0);
    }

    /// The variables with which a client reaches the server.
    pub fn variables(&self) -> [(&'static str, String); 4] {
        [
            ("AWS_ENDPOINT_URL", format!("https://127.0.0.1:{}", self.port)),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
            ("AWS_CA_BUNDLE", self.dir.path().join("ca.pem").display().to_string()),
        ]
    }

    /// Returns [`Self::variables`] as `NAME=VALUE` lines.
    pub fn env_file(&self) -> String {
        self.variables().map(|(name, value)| format!("{name}={value}\n")).concat()
    }

    /// Returns the sorted names directly below `prefix`, as they are on the server's disk.
    pub fn names(&self, prefix: &str) -> Vec<String> {
        let entries = fs::read_dir(self.dir.path().join("data/bucket").join(prefix)).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
        names.sort();
        names
    }
}

fn command(dir: &Path, port: u16) -> Command {
    let mut command = Command::new(tool("minio"));
    command.env_clear().env("HOME", dir).env("MINIO_BROWSER", "off").env("MINIO_UPDATE", "off");
    command.env("MINIO_ROOT_USER", ACCESS_KEY).env("MINIO_ROOT_PASSWORD", SECRET_KEY);
    command.args(["server", "--address", &format!("127.0.0.1:{port}"), "--certs-dir"]).arg(dir).arg(dir.join("data"));
    command
}
