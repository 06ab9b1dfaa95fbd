//! Container logs, stored in CRI format under the Pod's log directory.
//!
//! ```text
//!   /var/log/pods/<namespace>_<name>_<uid>/<container>/<restart count>.log
//!   2026-11-24T02:30:00.123456789Z stdout F a line
//! ```
//!
//! A worker of the runtime can write to a container's directory and to its termination log, so they are [`fs_utils::untrusted`].

mod cursor;
mod directories;
mod journal;
mod line;
mod reader;
pub mod rotation;
#[cfg(test)]
mod untrusted_test;

use std::{
    io::{Read, Seek, SeekFrom},
    path::Path,
};

use cri::log::rotation::DIRECTORY_ENTRIES_MAX;
pub use directories::{PodLogs, PodLogsDir, directory_name, external_log_dirs, remove_external_logs};
use fs_utils::untrusted::open_regular_file;
use k8s_openapi::api::core::v1::{ContainerState, Pod};
pub use reader::{Options, follow};

use crate::pod::observed_pod::ObservedContainer;

/// Maximum size of a termination message.
const MESSAGE_BYTES_MAX: u64 = 4_096;
/// Maximum size of the log tail that replaces a missing termination message.
const LOG_TAIL_BYTES_MAX: u64 = 2_048;
const LOG_TAIL_LINES_MAX: usize = 80;
/// A higher number in the name of a log is ignored, so that a planted file cannot overflow the restart count.
const LOGGED_RESTARTS_MAX: u32 = 1 << 30;

/// Returns an exited container's termination message, or its log tail under `FallbackToLogsOnError`. Returns `None` if
/// the runtime's message should be kept.
pub fn termination_message(container: &ObservedContainer) -> Option<String> {
    let written = container.termination_file.as_deref().and_then(|path| head(path, MESSAGE_BYTES_MAX));
    if written.is_some() {
        return written;
    }
    if !container.message_from_log || container.exit_code == 0 {
        return None;
    }

    let tail = tail(&container.log_path, LOG_TAIL_BYTES_MAX * 2)?;
    let lines: Vec<&[u8]> = tail.split_inclusive(|byte| *byte == b'\n').collect();
    let first = lines.len().saturating_sub(LOG_TAIL_LINES_MAX);
    let mut text = Vec::new();
    for raw in &lines[first..] {
        if let Some(line) = line::parse(raw) {
            text.extend_from_slice(line.content);
            if line.is_full {
                text.push(b'\n');
            }
        }
    }

    let excess = text.len().saturating_sub(usize::try_from(LOG_TAIL_BYTES_MAX).unwrap_or(usize::MAX));
    let text = String::from_utf8_lossy(&text[excess..]).into_owned();
    Some(text).filter(|text| !text.is_empty())
}

/// Returns the restart count for a container of which the runtime has no instance. Earlier instances show in the names
/// of their logs or, if they logged nothing, in the Pod's status.
pub fn next_restart_count(pod_logs: &PodLogs, pod: &Pod, container: &str) -> u32 {
    let dirs = pod_logs.existing(pod).into_iter().filter_map(|dir| std::fs::read_dir(dir.join(container)).ok());
    let logs = dirs.flatten().take(DIRECTORY_ENTRIES_MAX).flatten();
    let logged = logs.filter_map(|log| log.file_name().to_str()?.split('.').next()?.parse::<u32>().ok());
    let logged = logged.filter(|count| *count <= LOGGED_RESTARTS_MAX);

    let statuses = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
    let reported = statuses.flatten().flatten().filter(|status| status.name == container);
    let has_run = |state: &ContainerState| state.running.is_some() || state.terminated.is_some();
    let reported = reported.filter(|status| status.state.iter().chain(&status.last_state).any(has_run));
    let reported = reported.filter_map(|status| u32::try_from(status.restart_count).ok());
    logged.chain(reported).max().map_or(0, |last| last.saturating_add(1))
}

fn head(path: &Path, bytes_max: u64) -> Option<String> {
    let mut text = Vec::new();
    open_regular_file(path).ok()?.take(bytes_max).read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned()).filter(|text| !text.is_empty())
}

fn tail(path: &Path, bytes_max: u64) -> Option<Vec<u8>> {
    let mut file = open_regular_file(path).ok()?;
    let length = file.metadata().ok()?.len();
    let start = length.saturating_sub(bytes_max);
    file.seek(SeekFrom::Start(start)).ok()?;

    let mut text = Vec::new();
    file.take(bytes_max).read_to_end(&mut text).ok()?;
    if start > 0 {
        // Drop the partial first line.
        let next = text.iter().position(|byte| *byte == b'\n').map_or(text.len(), |end| end + 1);
        text.drain(..next);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restart_count_continues_from_logs_or_status() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let statuses = json!([{"name": "ran", "restartCount": 2, "state": {"running": {}}}, {"name": "new"}]);
        let pod = json!({"metadata": {"uid": "u"}, "status": {"containerStatuses": statuses}});
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        let logs = PodLogs::open(root.path(), &PodLogsDir::DataDir).expect("open succeeds");
        assert_eq!(["ran", "new"].map(|name| next_restart_count(&logs, &pod, name)), [3, 0]);

        cri::log::create(&logs.claim(&pod).join("ran/7.log")).expect("a log");
        assert_eq!(next_restart_count(&logs, &pod, "ran"), 8);
    }
}
