//! A real HashiCorp Vault on loopback.

use std::process::Command;

use rustix::process::Signal;

use crate::{Process, tool};

/// A Vault in development mode, with the token [`Self::TOKEN`] and a key-value engine at `secret`. It is stopped on drop.
pub struct VaultServer {
    _process: Process,
    /// The `http://` URL.
    pub url: String,
}

impl VaultServer {
    /// The root token.
    pub const TOKEN: &str = "root";

    /// Starts a server, and waits until it is unsealed.
    ///
    /// # Panics
    /// Panics if the server fails to start.
    pub fn start() -> Self {
        let (process, [port]) = Process::start("Development mode should NOT be used", Signal::KILL, |[port]| {
            let mut command = Command::new(tool("vault"));
            command.args(["server", "-dev", "-dev-no-store-token", "-dev-root-token-id", Self::TOKEN]);
            command.arg(format!("-dev-listen-address=127.0.0.1:{port}"));
            command
        });
        Self { _process: process, url: format!("http://127.0.0.1:{port}") }
    }

    /// Sets the field `value` of the secret at `path`.
    ///
    /// # Panics
    /// Panics if the client fails.
    pub fn put(&self, path: &str, value: &str) {
        let mut client = Command::new(tool("vault"));
        client.env("VAULT_ADDR", &self.url).env("VAULT_TOKEN", Self::TOKEN);
        let output = client.args(["kv", "put", "-mount=secret", path, &format!("value={value}")]).output();
        let output = output.expect("run vault");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
