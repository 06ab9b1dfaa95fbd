//! Runs `bench` again in new network, mount and PID namespaces, so that runs do not interfere and leave no process behind.

use std::{
    env,
    os::unix::process::CommandExt,
    process::{self, Command, ExitCode},
};

use nemesis::machines::namespaces;

use crate::{arguments::Benchmark, error::BenchError};

/// Returns the result of the sandboxed run, or `None` if this process is to run `benchmarks` itself.
pub fn delegate(benchmarks: &[Benchmark]) -> Option<Result<ExitCode, BenchError>> {
    if !benchmarks.iter().any(needs_sandbox) {
        return None;
    }
    if !namespaces::inside() {
        return Some(enter(benchmarks));
    }
    (process::id() == 1).then(exec_under_shell)
}

fn needs_sandbox(benchmark: &Benchmark) -> bool {
    matches!(benchmark, Benchmark::Healing | Benchmark::FalseAlarms)
}

fn enter(benchmarks: &[Benchmark]) -> Result<ExitCode, BenchError> {
    if !namespaces::is_root() || !benchmarks.iter().all(needs_sandbox) {
        return Err(BenchError::Other(
            "run `healing` and `false-alarms` as root, and without other benchmarks".to_owned(),
        ));
    }

    let status = namespaces::run_inside_as_root(env::args_os().skip(1)).map_err(BenchError::spawn("the sandbox"))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Makes a shell the init process, because it reaps orphans such as the shims of a killed runtime.
fn exec_under_shell() -> Result<ExitCode, BenchError> {
    let bench = env::current_exe().map_err(BenchError::file("/proc/self/exe"))?;
    let error = Command::new("sh").args(["-c", r#""$0" "$@"; exit $?"#]).arg(bench).args(env::args_os().skip(1)).exec();
    Err(BenchError::spawn("sh")(error))
}
