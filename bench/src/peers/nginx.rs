//! nginx, with one worker per core. It logs nothing, and never closes a busy keep-alive connection.

use std::{fs, num::NonZeroUsize, path::Path, process::Stdio, thread};

use tokio::process::{Child, Command};

use crate::error::BenchError;

/// Starts nginx in `dir`, with `http` in its `http` block. The caller must terminate it, because a kill would leave its workers.
pub fn start(binary: &Path, dir: &Path, http: &str) -> Result<Child, BenchError> {
    let workers = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    // The workers would otherwise become `nobody`, who may not be able to read `dir`.
    let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
    let temp_paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};")).join(" ");
    let config = format!(
        "daemon off; pid nginx.pid; error_log stderr; worker_processes {workers}; {user}
        events {{ worker_connections 1024; }}
        http {{ access_log off; keepalive_requests 1000000000; {temp_paths} {http} }}"
    );
    let path = dir.join("nginx.conf");
    fs::write(&path, config).map_err(BenchError::file(&path))?;

    let mut command = Command::new(binary);
    command.args(["-e", "stderr", "-p"]).arg(dir).arg("-c").arg(&path).stdin(Stdio::null());
    command.spawn().map_err(BenchError::spawn(binary))
}
