//! The on-disk state of sandboxes and containers, which survives a restart of the runtime.
//!
//! ```text
//!   ROOT/sandboxes/SANDBOX/sandbox.json          written when the sandbox is created
//!                         /stopped               exists once it is stopped
//!                         /CONTAINER.json        written when the container is created
//!                         /CONTAINER.started     its start time
//!                         /CONTAINER.exit        its exit status
//!                         /CONTAINER/            its root file system and bundle, if any
//!                         /pod/                  files that Linux containers share; see `runtime_oci`
//! ```
//!
//! Each file is written once and never modified, so a crash can tear only the file of a call that got no response.
//! Nothing is fsynced: after a power loss the Pods must be restarted anyway.

use std::{
    fs::{self, File},
    io, iter,
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
};

use cni::PodIps;
use cri::v1;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::state_dir::{StateDirError, io_error};

/// The immutable state of a sandbox.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SandboxRecord {
    /// The sandbox ID.
    pub id: String,
    /// The config from `RunPodSandbox`.
    pub config: v1::PodSandboxConfig,
    /// The runtime handler from `RunPodSandbox`.
    pub runtime_handler: String,
    /// The creation time in Unix nanoseconds.
    pub created_at: i64,
    /// The Pod IP. Unspecified on the host network.
    pub ip: IpAddr,
    /// The additional IP of a dual-stack Pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Addr>,
}

impl SandboxRecord {
    /// Returns the Pod's IPs, the primary one first.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        iter::once(self.ip).chain(self.ipv6.map(IpAddr::V6))
    }

    /// Returns the Pod's IPs, unless it uses the host network or CNI plugins gave it only an IPv6 address.
    pub fn pod_ips(&self) -> Option<PodIps> {
        match self.ip {
            IpAddr::V4(ipv4) if !self.uses_host_network() => Some(PodIps { ipv4, ipv6: self.ipv6 }),
            _ => None,
        }
    }

    /// Returns whether the sandbox uses the host network and so has no Pod IP.
    pub fn uses_host_network(&self) -> bool {
        uses_host_network(&self.config)
    }
}

/// Returns whether `config` requests the host network.
pub fn uses_host_network(config: &v1::PodSandboxConfig) -> bool {
    let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    let options = security.and_then(|security| security.namespace_options.as_ref());
    options.is_some_and(|options| options.network() == v1::NamespaceMode::Node)
}

/// The immutable state of a container. It holds what `ContainerStatus` needs, not enough to start the container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// The container ID.
    pub id: String,
    /// The container's name and attempt number.
    pub metadata: v1::ContainerMetadata,
    /// The requested image.
    pub image: v1::ImageSpec,
    /// The image's repo digest, or its ID if it has none.
    pub image_ref: String,
    /// The image ID.
    pub image_id: String,
    /// The labels from the container config.
    pub labels: std::collections::HashMap<String, String>,
    /// The annotations from the container config.
    pub annotations: std::collections::HashMap<String, String>,
    /// The mounts from the container config.
    pub mounts: Vec<v1::Mount>,
    /// The host path of the log. Empty if there is none.
    pub log_path: String,
    /// The resource limits at creation.
    pub resources: Option<v1::LinuxContainerResources>,
    /// The creation time in Unix nanoseconds.
    pub created_at: i64,
}

/// The exit status of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
    /// A CamelCase reason such as `Completed` or `OOMKilled`.
    pub reason: String,
    /// A human-readable explanation.
    pub message: String,
    /// The exit time in Unix nanoseconds.
    pub at: i64,
}

/// A sandbox read back from disk.
#[derive(Debug)]
pub struct RecoveredSandbox {
    /// The sandbox's record.
    pub sandbox: SandboxRecord,
    /// Whether it was stopped.
    pub stopped: bool,
    /// Its containers, except those that were never started.
    pub containers: Vec<RecoveredContainer>,
}

/// A started container read back from disk.
#[derive(Debug)]
pub struct RecoveredContainer {
    /// The container's record.
    pub record: ContainerRecord,
    /// The start time in Unix nanoseconds.
    pub started_at: i64,
    /// The exit status, or `None` if the runtime exited first.
    pub exit: Option<ExitRecord>,
}

/// The `sandboxes` directory.
#[derive(Debug)]
pub struct Records {
    dir: PathBuf,
}

type RecordResult = Result<(), StateDirError>;

impl Records {
    /// Opens the records under `root`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn open(root: &Path) -> Result<Self, StateDirError> {
        let dir = root.join("sandboxes");
        fs::create_dir_all(&dir).map_err(io_error("create", &dir))?;
        Ok(Self { dir })
    }

    /// Reads all sandboxes. Torn records and containers that were never started are removed.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or cleaned up.
    pub fn read(&self) -> Result<Vec<RecoveredSandbox>, StateDirError> {
        let mut recovered = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(io_error("read", &self.dir))? {
            let dir = entry.map_err(io_error("read", &self.dir))?.path();
            let sandbox: Option<SandboxRecord> = read_record(&dir.join("sandbox.json"))?;
            match sandbox.filter(|sandbox| dir.ends_with(&sandbox.id)) {
                Some(sandbox) => {
                    let stopped = dir.join("stopped").exists();
                    recovered.push(RecoveredSandbox { sandbox, stopped, containers: read_containers(&dir)? });
                }
                None => {
                    tracing::warn!(dir = %dir.display(), "removing sandbox with an incomplete record");
                    remove_any(&dir)?;
                }
            }
        }

        Ok(recovered)
    }

    /// Returns a container's directory.
    pub fn container_dir(&self, sandbox: &str, container: &str) -> PathBuf {
        self.dir.join(sandbox).join(container)
    }

    /// Returns the directory of all sandboxes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Records a new sandbox.
    pub fn create_sandbox(&self, record: &SandboxRecord) -> RecordResult {
        let dir = self.dir.join(&record.id);
        fs::create_dir(&dir).map_err(io_error("create", &dir))?;
        let written = write(&dir.join("sandbox.json"), record);
        if written.is_err() {
            // Report the original error, not a cleanup error.
            let _ = fs::remove_dir_all(&dir);
        }
        written
    }

    /// Records that a sandbox is stopped.
    pub fn mark_stopped(&self, sandbox: &str) -> RecordResult {
        let path = self.dir.join(sandbox).join("stopped");
        File::create(&path).map(|_| ()).map_err(io_error("create", &path))
    }

    /// Removes a sandbox's directory with all its containers.
    pub fn remove_sandbox(&self, sandbox: &str) -> RecordResult {
        remove_any(&self.dir.join(sandbox))
    }

    /// Records a new container.
    pub fn create_container(&self, sandbox: &str, record: &ContainerRecord) -> RecordResult {
        write(&self.file(sandbox, &record.id, "json"), record)
    }

    /// Records that a container is about to start.
    pub fn mark_started(&self, sandbox: &str, container: &str, at: i64) -> RecordResult {
        write(&self.file(sandbox, container, "started"), &at)
    }

    /// Removes the start record after a failed start.
    pub fn unmark_started(&self, sandbox: &str, container: &str) -> RecordResult {
        remove_any(&self.file(sandbox, container, "started"))
    }

    /// Records a container's exit status.
    pub fn mark_exited(&self, sandbox: &str, container: &str, exit: &ExitRecord) -> RecordResult {
        write(&self.file(sandbox, container, "exit"), exit)
    }

    /// Removes a container's files. The main record goes last, so that recovery can finish an interrupted removal.
    pub fn remove_container(&self, sandbox: &str, container: &str) -> RecordResult {
        remove_container_dir(&self.container_dir(sandbox, container))?;
        ["exit", "started", "json"]
            .iter()
            .try_for_each(|extension| remove_any(&self.file(sandbox, container, extension)))
    }

    fn file(&self, sandbox: &str, container: &str, extension: &str) -> PathBuf {
        self.dir.join(sandbox).join(format!("{container}.{extension}"))
    }
}

fn read_containers(dir: &Path) -> Result<Vec<RecoveredContainer>, StateDirError> {
    let mut recovered = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error("read", dir))? {
        let path = entry.map_err(io_error("read", dir))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let id = match name.split_once('.') {
            None if name == runtime_oci::SHARED_DIR => continue,
            // A container directory without a record, left by an interrupted call.
            None if path.is_dir() && !dir.join(format!("{name}.json")).exists() => {
                remove_container_dir(&path)?;
                continue;
            }
            Some((id, "json")) if id != "sandbox" => id.to_owned(),
            _other => continue,
        };
        let file = |extension: &str| dir.join(format!("{id}.{extension}"));
        match (read_record::<ContainerRecord>(&path)?, read_record::<i64>(&file("started"))?) {
            (Some(record), Some(started_at)) => {
                recovered.push(RecoveredContainer { record, started_at, exit: read_record(&file("exit"))? });
            }
            // Never started. The kubelet will create a new container.
            _never_ran => {
                remove_container_dir(&dir.join(&id))?;
                for path in [file("exit"), file("started"), path.clone()] {
                    remove_any(&path)?;
                }
            }
        }
    }

    Ok(recovered)
}

fn write(path: &Path, record: &impl Serialize) -> RecordResult {
    let text = serde_json::to_vec(record).expect("serialization is infallible");
    fs::write(path, text).map_err(|error| {
        // Remove the partial record. If that fails too, the next startup handles it.
        let _ = fs::remove_file(path);
        io_error("write", path)(error)
    })
}

/// Reads the record at `path`. Returns `None` if it is missing or torn.
fn read_record<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateDirError> {
    match fs::read(path) {
        Ok(text) => Ok(serde_json::from_slice(&text).ok()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(io_error("read", path)(error)),
    }
}

/// Removes a container's directory and releases its image layers.
fn remove_container_dir(dir: &Path) -> RecordResult {
    if let Err(error) = images::Store::unmount_root(dir) {
        tracing::debug!(%error, "failed to unmount container root; detaching all mounts in its directory");
    }
    remove_any(dir)
}

/// Removes a file or directory if it exists. Mounts below a directory are detached first, so that their contents are
/// not deleted.
fn remove_any(path: &Path) -> RecordResult {
    let removed = match fs::symlink_metadata(path) {
        Ok(data) if data.is_dir() => {
            mount_utils::mounts::unmount_under(path).map_err(io_error("unmount everything below", path))?;
            fs::remove_dir_all(path)
        }
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove", path)(error)),
        _removed => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sandbox(id: &str) -> SandboxRecord {
        SandboxRecord {
            id: id.to_owned(),
            config: v1::PodSandboxConfig { hostname: "pod".to_owned(), ..v1::PodSandboxConfig::default() },
            runtime_handler: String::new(),
            created_at: 1,
            ip: "127.64.0.2".parse().expect("an address"),
            ipv6: None,
        }
    }

    fn container(id: &str) -> ContainerRecord {
        ContainerRecord {
            id: id.to_owned(),
            metadata: v1::ContainerMetadata { name: "c".to_owned(), attempt: 0 },
            image: v1::ImageSpec::default(),
            image_ref: String::new(),
            image_id: String::new(),
            labels: [("a".to_owned(), "b".to_owned())].into(),
            annotations: [].into(),
            mounts: Vec::new(),
            log_path: String::new(),
            resources: None,
            created_at: 2,
        }
    }

    #[test]
    fn started_containers_are_recovered_and_unstarted_removed() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let records = Records::open(root.path()).expect("records");
        records.create_sandbox(&sandbox("s")).expect("recording succeeds");
        for id in ["ran", "ended", "waits"] {
            records.create_container("s", &container(id)).expect("recording succeeds");
            fs::create_dir_all(records.container_dir("s", id).join("root")).expect("a directory");
        }

        let exit = ExitRecord { code: 3, reason: "Error".to_owned(), message: String::new(), at: 9 };
        let shared = records.dir().join("s").join(runtime_oci::SHARED_DIR);
        fs::create_dir_all(&shared).expect("a directory");
        records.mark_started("s", "ran", 5).expect("recording succeeds");
        records.mark_started("s", "ended", 6).expect("recording succeeds");
        records.mark_exited("s", "ended", &exit).expect("recording succeeds");
        fs::create_dir_all(records.container_dir("s", "unknown")).expect("a directory");
        let recovered = Records::open(root.path()).and_then(|records| records.read()).expect("read succeeds");
        let [recovered] = recovered.as_slice() else { panic!("{recovered:?}") };
        assert_eq!((&recovered.sandbox, recovered.stopped), (&sandbox("s"), false));

        let mut containers: Vec<_> = recovered.containers.iter().map(|c| (c.record.id.as_str(), &c.exit)).collect();
        containers.sort_unstable_by_key(|(id, _)| *id);
        assert_eq!(containers, [("ended", &Some(exit)), ("ran", &None)]);
        assert!(!records.container_dir("s", "waits").exists());
        assert!(!records.container_dir("s", "unknown").exists());
        assert!(shared.exists(), "running containers still use it");

        records.remove_container("s", "ran").expect("removal succeeds");
        records.mark_stopped("s").expect("recording succeeds");
        let recovered = records.read().expect("read succeeds");
        assert!(recovered[0].stopped && recovered[0].containers.len() == 1);
        records.remove_sandbox("s").expect("removal succeeds");
        records.remove_sandbox("s").expect("removed already");
        assert!(records.read().expect("read succeeds").is_empty());
    }

    #[test]
    fn only_dual_stack_records_have_the_ipv6_field() {
        let single_stack = serde_json::to_value(sandbox("s")).expect("JSON");
        let mut dual_stack = single_stack.clone();
        dual_stack["ipv6"] = "fd00::2".into();
        let ips =
            |json| Vec::from_iter(SandboxRecord::deserialize(json).expect("a record").ips().map(|ip| ip.to_string()));

        assert_eq!(single_stack.get("ipv6"), None);
        assert_eq!(ips(&single_stack), ["127.64.0.2"]);
        assert_eq!(ips(&dual_stack), ["127.64.0.2", "fd00::2"]);
    }

    #[test]
    fn torn_records_are_removed() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let records = Records::open(root.path()).expect("records");
        records.create_sandbox(&sandbox("torn")).expect("recording succeeds");
        fs::write(records.dir().join("torn/sandbox.json"), "{\"id\":").expect("write succeeds");
        records.create_sandbox(&sandbox("kept")).expect("recording succeeds");
        fs::write(records.dir().join("kept/c.json"), "").expect("write succeeds");
        let recovered = records.read().expect("read succeeds");
        assert!(recovered.len() == 1 && recovered[0].sandbox.id == "kept" && recovered[0].containers.is_empty());
        assert!(!records.dir().join("torn").exists() && !records.dir().join("kept/c.json").exists());
    }
}
