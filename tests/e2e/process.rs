//! Runs commands, and starts and signals long-running processes.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Lines, Write},
    path::Path,
    process::{ChildStdout, Command, ExitStatus, Output, Stdio},
    sync::mpsc,
    thread,
    time::Instant,
};

use rustix::process::{Pid, Signal, kill_process};
use test_support::Process;

use crate::poll::{TIMEOUT, poll};

const LOG_TAIL_LINES: usize = 40;

/// Runs `command` with `input` on stdin.
pub fn output_with(command: &mut Command, input: impl AsRef<[u8]>) -> Output {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("run command");
    child.stdin.take().expect("stdin is piped").write_all(input.as_ref()).expect("write input");
    child.wait_with_output().expect("wait for command")
}

/// Returns the stdout of a command that succeeded, or the stderr of one that failed.
pub fn stdout_or_stderr(output: &Output) -> Result<String, String> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Runs `command`, and returns [`stdout_or_stderr`].
pub fn try_run(command: &mut Command) -> Result<String, String> {
    stdout_or_stderr(&command.output().expect("run command"))
}

/// Returns the trimmed stdout and the stderr of a command that must succeed.
#[track_caller]
pub fn succeeded(output: Output) -> (String, String) {
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert!(output.status.success(), "{stdout}{stderr}");
    (stdout.trim().to_owned(), stderr)
}

/// Asserts that a command failed with `message` on stderr.
#[track_caller]
pub fn assert_fails(output: Output, message: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(message), "expected {message:?}: {stderr}");
}

/// The lines that a running process prints. Dropping it kills the process.
pub struct StdoutLines {
    pub process: Process,
    lines: Lines<BufReader<ChildStdout>>,
}

impl StdoutLines {
    pub fn spawn(mut command: Command) -> Self {
        let mut process = Process::spawn(command.stdout(Stdio::piped()));
        let lines = BufReader::new(process.stdout.take().expect("stdout is piped")).lines();
        Self { process, lines }
    }
}

impl Iterator for StdoutLines {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        self.lines.next()?.ok()
    }
}

/// Spawns `command` with stderr appended to `log`, and waits for a stdout line that starts with `line`.
pub fn start_and_wait(mut command: Command, log: &Path, line: &'static str) -> Process {
    command.stderr(File::options().create(true).append(true).open(log).expect("open log"));
    let StdoutLines { process, lines } = StdoutLines::spawn(command);
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for text in lines.map_while(Result::ok) {
            // The receiver is dropped once the expected line has arrived.
            let _ = sender.send(text);
        }
    });

    let started = Instant::now();
    let mut seen = Vec::new();
    while let Ok(text) = receiver.recv_timeout(TIMEOUT.saturating_sub(started.elapsed())) {
        if text.starts_with(line) {
            return process;
        }
        seen.push(text);
    }

    drop(process);
    panic!("expected {line:?} on stdout, got {seen:?}\n{}", fs::read_to_string(log).unwrap_or_default());
}

/// Waits until a process exits by itself. Returns `None` after [`TIMEOUT`].
pub fn wait_for_exit(process: &mut Process) -> Option<ExitStatus> {
    poll(TIMEOUT, || process.try_wait().expect("check process").ok_or(())).ok()
}

/// Runs a server or agent that must fail to start, and returns its stderr.
#[track_caller]
pub fn startup_error(mut command: Command) -> String {
    let log = tempfile::NamedTempFile::new().expect("create file");
    let status = wait_for_exit(&mut Process::spawn(command.stderr(log.reopen().expect("open log"))));
    let stderr = io::read_to_string(log).expect("read log");
    assert!(status.is_some_and(|status| !status.success()), "expected a failure, got {status:?}: {stderr}");
    stderr
}

/// Sends a signal to a process that need not be a child.
pub fn signal(pid: u32, signal: Signal) -> rustix::io::Result<()> {
    kill_process(Pid::from_raw(pid.cast_signed()).expect("a nonzero PID"), signal)
}

/// Returns the path and the last lines of a log, for failure messages.
pub fn log_tail(path: &Path) -> String {
    let log = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<_> = log.lines().collect();
    format!("\n--- {}\n{}", path.display(), lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"))
}
