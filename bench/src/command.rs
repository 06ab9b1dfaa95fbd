//! Child processes: short commands, and daemons with a log file.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use crate::{
    Arguments,
    deadline::{DEADLINE, with_deadline, with_timeout},
    error::BenchError,
};

const LOG_TAIL_LINES: usize = 8;

/// Runs a command to its end and returns its stdout. Fails with its stderr.
pub async fn output(command: &mut Command) -> Result<String, BenchError> {
    output_within(DEADLINE, command).await
}

/// Like [`output`], for a command that is known to be slow.
pub async fn output_within(timeout: Duration, command: &mut Command) -> Result<String, BenchError> {
    let what = format!("{:?}", command.as_std());
    let program = command.as_std().get_program().to_owned();
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = with_timeout(timeout, &what, async { running.await.map_err(BenchError::spawn(program)) }).await?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(BenchError::Other(format!("failed to run {what}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Keeps a Coracle server or agent from using the host's configuration, log directory and kernel datapath.
pub fn isolate_from_host(command: &mut Command) -> &mut Command {
    // A server runs in the host's network namespace, unless the caller has created one and passes `--datapath`.
    command.env("CORACLE_DATAPATH", "userspace").env("CORACLE_CONFIG", "/dev/null");
    command.env("CORACLE_POD_LOGS_DIR", "data-dir")
}

/// Spawns a Coracle server, which is killed on drop, and waits until it prints its kubeconfig path.
pub async fn spawn_server(mut command: Command, stderr: Stdio) -> Result<Child, BenchError> {
    let binary = PathBuf::from(command.as_std().get_program());
    isolate_from_host(&mut command).stdout(Stdio::piped()).stderr(stderr).kill_on_drop(true);
    let mut child = command.spawn().map_err(BenchError::spawn(&binary))?;

    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let serving = async {
        while let Some(line) = lines.next_line().await.map_err(BenchError::file(&binary))? {
            if line.starts_with("export KUBECONFIG") {
                return Ok(child);
            }
        }
        Err(BenchError::Other(format!("failed to start {}: it exited before serving", binary.display())))
    };
    with_deadline("the server to start", serving).await
}

/// Writes a token to `file`, with which a `role` (`server` or `agent`) can join the server in `data_dir`.
pub async fn create_token(binary: &Path, data_dir: &Path, role: &str, file: &Path) -> Result<(), BenchError> {
    let mut create = Command::new(binary);
    create.args(["token", "create", "--role", role, "--data-dir"]).arg(data_dir);
    let token = output(create.env("CORACLE_CONFIG", "/dev/null")).await?;
    fs::write(file, token).map_err(BenchError::file(file))
}

/// Imports and compiles `guest` as `image`, on the node that runs in `data_dir`.
pub async fn import(binary: &Path, data_dir: &Path, guest: &Path, image: &str) -> Result<(), BenchError> {
    if !guest.exists() {
        return Err(BenchError::Other(format!(
            "failed to find {}: run `make guests` or pass --guest",
            guest.display()
        )));
    }

    let mut import = Command::new(binary);
    import.args(["image", "import", "--local", "--name", image, "--data-dir"]).arg(data_dir).arg(guest);
    output(import.env("CORACLE_CONFIG", "/dev/null")).await.map(drop)
}

/// Sends SIGTERM and waits, so that a server also stops its container runtime.
pub async fn terminate(child: &mut Child) -> Result<(), BenchError> {
    stop(child, Signal::TERM).await
}

/// Sends `stop_signal`, and waits for the process to exit.
pub async fn stop(child: &mut Child, stop_signal: Signal) -> Result<(), BenchError> {
    let Some(pid) = child.id() else { return Ok(()) };
    signal(pid, stop_signal)?;
    let exited = async { child.wait().await.map(drop).map_err(BenchError::file(format!("process {pid}"))) };
    with_deadline(&format!("process {pid} to exit after {stop_signal:?}"), exited).await
}

pub fn signal(pid: u32, signal: Signal) -> Result<(), BenchError> {
    let target = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(rustix::io::Errno::SRCH);
    let sent = target.and_then(|target| kill_process(target, signal));
    sent.map_err(|errno| BenchError::Other(format!("failed to signal process {pid}: {errno}")))
}

/// A daemon's log file.
#[derive(Clone)]
pub struct Log(PathBuf);

impl Log {
    /// Creates a log with a unique name in `--log-dir`, or else in `temp_dir`. Also returns its writing end.
    pub fn create(arguments: &Arguments, temp_dir: &Path, name: &str) -> Result<(Self, File), BenchError> {
        let dir = arguments.log_dir.as_deref().unwrap_or(temp_dir);
        fs::create_dir_all(dir).map_err(BenchError::file(dir))?;
        let file = tempfile::Builder::new().prefix(&format!("{name}-")).suffix(".log").tempfile_in(dir);
        let (file, path) = file.and_then(|file| Ok(file.keep()?)).map_err(BenchError::file(dir))?;
        Ok((Self(path), file))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn read(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.0).unwrap_or_default()).into_owned()
    }

    /// Adds the last lines of the log to `error`.
    pub fn explain(&self, error: BenchError) -> BenchError {
        let text = self.read();
        let lines: Vec<&str> = text.lines().collect();
        error
            .with_details(&format!("end of {}", self.0.display()), &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..])
    }
}
