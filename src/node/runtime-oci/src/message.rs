//! The protocol between the runtime and a Pod's shim.
//!
//! Each message is one JSON packet. The runtime gives each request an ID. The shim responds to each ID once, in any
//! order, and also sends exit notifications. A container's exit status is written to its directory as well
//! ([`ExitStatus::FILE`]), for a runtime that was not connected.
//!
//! A new runtime adopts the shims of an old one, so the serialized names must not change.

use std::{
    fmt, fs, io,
    ops::Range,
    path::{Path, PathBuf},
};

use cri::log::rotation::Limits;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::cgroup::Cgroup;

/// The shim's socket, relative to the Pod's directory.
pub const SOCKET: &str = "pod/socket";
/// The symlink to the Pod's shared PID namespace, relative to the Pod's directory.
pub const PID_NAMESPACE_LINK: &str = "pod/processes";

/// The Pod-wide settings that a shim starts with. The message also carries the listening socket and, if the Pod has
/// one, its network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The Pod's directory.
    #[serde(rename = "folder")]
    pub dir: PathBuf,
    /// The parent cgroup of the Pod's containers.
    pub cgroup: Cgroup,
    /// The shim's own cgroup.
    pub shim_cgroup: Cgroup,
    /// Whether the containers share a PID namespace.
    pub shared_processes: bool,
    /// The host UID and GID range of the Pod's user namespace, which also owns its network namespace.
    pub users: Option<Range<u32>>,
    /// Whether the Pod uses the host's IPC namespace.
    pub host_ipc: bool,
    /// The Pod's hostname, or `None` to use the host's UTS namespace.
    pub host_name: Option<String>,
    /// Sysctls to set in the Pod's namespaces.
    pub sysctls: Vec<(String, String)>,
}

/// A request with its ID.
#[derive(Debug, Serialize, Deserialize)]
pub struct RequestEnvelope {
    /// The ID that the response refers to.
    pub id: u64,
    /// The operation.
    pub request: Request,
}

/// A request from the runtime to a shim.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Starts a container from the `config.json` in its directory. The shim responds once the command has been
    /// executed.
    Start {
        /// The container ID.
        container: String,
        /// The container whose PID namespace this one joins.
        #[serde(rename = "beside")]
        pid_target: Option<String>,
        /// The stdin and TTY settings.
        #[serde(rename = "wants")]
        stdio_config: StdioConfig,
        /// The path of the container's log.
        log: Option<PathBuf>,
        /// Set if the shim rotates the log. Shims of older versions ignore it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        log_limits: Option<LogLimits>,
        /// The signal that requests a graceful stop.
        stop_signal: i32,
    },
    /// Runs a command in a container. The message carries stdin, stdout and stderr, or a console socket. The shim
    /// responds once the command has been executed, and later reports its exit under the same ID.
    Exec {
        /// The container ID.
        container: String,
        /// The command and its arguments.
        command: Vec<String>,
    },
    /// Attaches a client to a container. The message carries pipes for stdout and stderr, and a socket over which the
    /// shim returns the container's stdin or PTY master, if it has one.
    Attach {
        /// The container ID.
        container: String,
    },
    /// Reports that an attached client has closed its input.
    #[serde(rename = "InputSaid")]
    StdinClosed {
        /// The container ID.
        container: String,
    },
    /// Sends a container its stop signal, or kills all its processes. The shim responds without waiting for the exit.
    Stop {
        /// The container ID.
        container: String,
        /// Whether to use SIGKILL.
        kill: bool,
    },
    /// Kills an exec's process group.
    #[serde(rename = "EndExec")]
    KillExec {
        /// The ID of the `Exec` request.
        exec: u64,
    },
    /// Reopens a container's log file after rotation.
    ReopenLog {
        /// The container ID.
        container: String,
    },
    /// Kills all containers and shuts the shim down.
    #[serde(rename = "End")]
    Shutdown,
}

/// The `stdin`, `stdinOnce` and `tty` settings of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StdioConfig {
    /// Whether stdin is open for attached clients.
    pub stdin: bool,
    /// Whether stdin closes when the first attached client closes its input.
    pub once: bool,
    /// Whether the container has a TTY.
    pub terminal: bool,
    /// Whether the output and the exit are held back until a client attaches, so that a task's client misses nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_client: bool,
}

impl StdioConfig {
    /// The file in the container's directory from which the next runtime reads the settings. It is absent without `stdin`.
    pub const FILE: &str = "stdio.json";

    /// Reads the settings of an adopted container. Older versions wrote none, and for their containers `once` is assumed, with which
    /// an attach session loses no output.
    pub fn load(dir: &Path) -> Self {
        let saved = fs::read(dir.join(Self::FILE)).ok().and_then(|text| decode(&text));
        saved.unwrap_or(Self { once: true, ..Self::default() })
    }
}

/// The serialized form of [`Limits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    bytes: u64,
    files: usize,
}

impl From<Limits> for LogLimits {
    fn from(limits: Limits) -> Self {
        Self { bytes: limits.bytes_max, files: limits.files_max }
    }
}

impl From<LogLimits> for Limits {
    fn from(limits: LogLimits) -> Self {
        Self { bytes_max: limits.bytes, files_max: limits.files }
    }
}

/// The first message on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The shim's PID.
    pub pid: i32,
    /// The containers that are running or starting, and those whose exit is reported next because it could not be written to disk.
    pub containers: Vec<String>,
    /// Whether the shim applies the log limits of [`Request::Start`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub limits_logs: bool,
}

/// A message from a shim to the runtime.
#[derive(Debug, Serialize, Deserialize)]
pub enum ShimMessage {
    /// The first message on a connection.
    Hello(Hello),
    /// The response to a request.
    #[serde(rename = "Answer")]
    Response {
        /// The request ID.
        id: u64,
        /// The result.
        outcome: Result<(), ShimFailure>,
    },
    /// A container has exited.
    Exited {
        /// The container ID.
        container: String,
        /// Its exit status.
        #[serde(rename = "ended")]
        exit_status: ExitStatus,
    },
    /// An exec has exited.
    #[serde(rename = "ExecEnded")]
    ExecExited {
        /// The ID of the `Exec` request.
        exec: u64,
        /// The exit code, or 128 plus the signal number.
        code: i32,
    },
}

/// The error in a shim's response. It is serialized as a bare string, the only form that older shims send.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{message}")]
pub struct ShimFailure {
    message: String,
}

impl ShimFailure {
    /// Captures the message of `error`.
    pub fn new(error: impl fmt::Display) -> Self {
        Self { message: error.to_string() }
    }
}

/// The exit status of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
    /// Whether the OOM killer killed any of its processes.
    pub out_of_memory: bool,
    /// The exit time in Unix nanoseconds.
    pub at: i64,
}

impl ExitStatus {
    /// The file in the container's directory that holds the status.
    pub const FILE: &str = "ended";

    /// Writes the status to the container's directory.
    ///
    /// # Errors
    /// Fails if the disk is full or the container was removed.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(Self::FILE);
        let temporary = path.with_extension("part");
        fs::write(&temporary, encode(self))?;
        fs::rename(&temporary, &path)
    }
}

/// Serializes a message.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("serialization is infallible")
}

/// Deserializes a message. Returns `None` if it is malformed.
pub fn decode<T: DeserializeOwned>(packet: &[u8]) -> Option<T> {
    serde_json::from_slice(packet).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_format_is_stable() {
        fn assert_round_trips<T: Serialize + DeserializeOwned>(json: &str) {
            let message: T = decode(json.as_bytes()).expect(json);
            assert_eq!(String::from_utf8_lossy(&encode(&message)), json);
        }

        for request in [
            r#"{"Start":{"container":"c","beside":"d","wants":{"stdin":true,"once":true,"terminal":true},"log":"/l","stop_signal":15}}"#,
            r#"{"Start":{"container":"c","beside":null,"wants":{"stdin":true,"once":true,"terminal":true},"log":"/l","log_limits":{"bytes":1,"files":2},"stop_signal":15}}"#,
            r#"{"Exec":{"container":"c","command":["sh"]}}"#,
            r#"{"Attach":{"container":"c"}}"#,
            r#"{"InputSaid":{"container":"c"}}"#,
            r#"{"Stop":{"container":"c","kill":true}}"#,
            r#"{"EndExec":{"exec":1}}"#,
            r#"{"ReopenLog":{"container":"c"}}"#,
            r#""End""#,
        ] {
            assert_round_trips::<RequestEnvelope>(&format!(r#"{{"id":1,"request":{request}}}"#));
        }

        for message in [
            r#"{"Hello":{"pid":1,"containers":["c"]}}"#,
            r#"{"Hello":{"pid":1,"containers":["c"],"limits_logs":true}}"#,
            r#"{"Answer":{"id":1,"outcome":{"Ok":null}}}"#,
            r#"{"Answer":{"id":1,"outcome":{"Err":"container c is not running"}}}"#,
            r#"{"Exited":{"container":"c","ended":{"code":1,"out_of_memory":false,"at":2}}}"#,
            r#"{"ExecEnded":{"exec":1,"code":2}}"#,
        ] {
            assert_round_trips::<ShimMessage>(message);
        }

        assert_round_trips::<Settings>(
            r#"{"folder":"/p","cgroup":{"name":"/g","mounts":[]},"shim_cgroup":{"name":"/s","mounts":[]},"shared_processes":true,"users":{"start":1,"end":2},"host_ipc":true,"host_name":"h","sysctls":[]}"#,
        );
        assert_round_trips::<crate::mount_fixups::MountFixups>(
            r#"{"late":[{"host":"/h","place":"/p","read_only":true}],"seen":[["/a","Nowhere"],["/b","FromTheNode"],["/c","BothWays"]]}"#,
        );
        assert_round_trips::<crate::staged_mounts::StagedMounts>(r#"["/a",{"owned":"/b"}]"#);
    }

    #[test]
    fn messages_round_trip() {
        let command = vec!["sh".to_owned(), "-c".to_owned(), "echo \"ä\"\n".to_owned()];
        let packet = encode(&RequestEnvelope { id: 7, request: Request::Exec { container: "c".to_owned(), command } });
        let envelope: RequestEnvelope = decode(&packet).expect("a message");
        assert!(matches!(envelope.request, Request::Exec { command, .. } if command[2] == "echo \"ä\"\n"));
        let packet = encode(&ShimMessage::Response { id: 7, outcome: Err(ShimFailure::new("no")) });
        assert!(
            matches!(decode(&packet), Some(ShimMessage::Response { id: 7, outcome: Err(failure) }) if failure.message == "no")
        );
        assert!(decode::<RequestEnvelope>(b"{}").is_none());
    }
}
