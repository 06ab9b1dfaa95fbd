//! Describes the host and the binary under test, for the result file.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Returns the CPU model, core count, memory, kernel version, the build of `binary` and the current time.
///
/// The profile is that of `bench` itself.
#[expect(clippy::disallowed_methods, reason = "records when the run happened")]
pub fn describe(binary: &Path) -> Value {
    json!({
        "cpu": field(&read("/proc/cpuinfo"), "model name"),
        "cores": std::thread::available_parallelism().map(usize::from).ok(),
        "memory": field(&read("/proc/meminfo"), "MemTotal"),
        "kernel": read("/proc/sys/kernel/osrelease").trim(),
        "profile": if cfg!(debug_assertions) { "dev" } else { "release" },
        "build": describe_build(binary),
        "time": jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    })
}

/// Returns the share of the host's memory that new processes can use without swapping.
pub fn available_memory_share() -> f64 {
    let memory = read("/proc/meminfo");
    let kibibytes = |name| field(&memory, name)?.strip_suffix(" kB")?.parse::<f64>().ok();
    kibibytes("MemAvailable").zip(kibibytes("MemTotal")).map_or(0.0, |(available, total)| available / total)
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn field(text: &str, name: &str) -> Option<String> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// Returns `None` if there is no such file, as in a run against an existing cluster.
fn describe_build(binary: &Path) -> Option<Value> {
    let contents = fs::read(binary).ok()?;
    let version = Command::new(binary).arg("--version").output().ok()?.stdout;
    Some(json!({
        "version": String::from_utf8_lossy(&version).trim(),
        "sha256": hex::encode(Sha256::digest(&contents)),
        "bytes": contents.len(),
    }))
}
