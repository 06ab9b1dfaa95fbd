//! Container files that are created on first use, so that an idle Pod has none.
//!
//! In the annotations of `CreateContainer`, the kubelet names the mounts whose host paths it has not created:
//!
//! - A *deferred file*, such as the hosts file, comes with its content, and the runtime creates it. So does the log, which the
//!   runtime or the Pod's shim then also rotates.
//! - A *deferred volume* is written by the kubelet. If the container itself can read it, the runtime rejects the call with
//!   [`VolumesRequired`], and the kubelet writes the volumes and calls again. Otherwise only exec can reach the volume, and the
//!   runtime then requests it with [`WriteVolumes`]. A guest therefore never depends on the kubelet.

use std::{
    collections::HashMap,
    fmt,
    fs::{self, File, Permissions},
    io::{self, Read, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use fs_utils::untrusted;
use parking_lot::Mutex;
use rustix::fs::OFlags;
use tokio::{sync::Semaphore, time::timeout};

use crate::{
    protocol::{Fault, FaultCode, WriteVolumes},
    rpc::{self, CallError, Peer, Server},
};

/// The annotation with the log's limits, as `BYTES,FILES`. It stays in the container's status if the runtime manages the log.
pub const MANAGED_LOG: &str = "coracle.dev/managed-log";
/// The annotation with the directory in which the runtime creates a symlink to the log when it creates the log.
pub const LOG_LINK_DIR: &str = "coracle.dev/log-link-dir";
/// The mount point of the service account volume.
pub const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Followed by the mount point. The value is the file's content.
const FILE_PREFIX: &str = "coracle.dev/deferred-file:";
/// Followed by the mount point. The value is empty.
const VOLUME_PREFIX: &str = "coracle.dev/deferred-volume:";
const SOCKET: &str = "coracle.dev/volume-socket";
const CLUSTER_CA: &str = "coracle.dev/cluster-ca";

/// Both sides abandon a request after this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Further requests wait for their turn.
const CONCURRENT_REQUESTS_MAX: usize = 64;

/// The runtime's rejection of a container that can read its deferred volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the container reads volumes that are not set up")]
pub struct VolumesRequired;

/// The deferred files and volumes of one container.
#[derive(Debug, Default)]
pub struct DeferredFiles {
    /// The mount point and content of each file.
    pub files: Vec<(PathBuf, String)>,
    /// `None` if all volumes exist.
    pub volumes: Option<DeferredVolumes>,
}

/// The deferred volumes of one container.
#[derive(Debug)]
pub struct DeferredVolumes {
    /// The mount points.
    pub mounts: Vec<PathBuf>,
    /// The `ca.crt` in [`SERVICE_ACCOUNT_DIR`], which the runtime trusts for a guest's outgoing TLS.
    pub cluster_ca: Option<Arc<str>>,
    source: Source,
    is_written: AtomicBool,
}

/// Makes the deferred volumes of one container available in a worker, which has no access to the agent's socket.
pub trait VolumeWriter: fmt::Debug + Send + Sync {
    /// Blocks until the runtime has called [`DeferredVolumes::request`] and has attached the volumes.
    ///
    /// # Errors
    /// Returns the error of either step.
    fn write(&self) -> io::Result<()>;
}

#[derive(Debug)]
enum Source {
    Agent { socket: PathBuf, pod_uid: String },
    Runtime(Box<dyn VolumeWriter>),
}

impl DeferredFiles {
    /// Adds the files and volumes to a container's annotations.
    pub fn annotate(self, annotations: &mut HashMap<String, String>) {
        let key = |prefix, mount: PathBuf| format!("{prefix}{}", mount.display());
        annotations.extend(self.files.into_iter().map(|(mount, content)| (key(FILE_PREFIX, mount), content)));

        if let Some(DeferredVolumes { mounts, cluster_ca, source: Source::Agent { socket, .. }, .. }) = self.volumes {
            annotations.extend(mounts.into_iter().map(|mount| (key(VOLUME_PREFIX, mount), String::new())));
            annotations.extend(cluster_ca.map(|pem| (CLUSTER_CA.to_owned(), pem.as_ref().to_owned())));
            annotations.insert(SOCKET.to_owned(), socket.to_string_lossy().into_owned());
        }
    }

    /// Removes what [`Self::annotate`] added from the annotations of a container of the Pod `pod_uid`.
    pub fn take(annotations: &mut HashMap<String, String>, pod_uid: &str) -> Self {
        let mut take_all = |prefix: &str| -> Vec<(PathBuf, String)> {
            let taken = annotations.extract_if(|key, _| key.starts_with(prefix));
            taken.map(|(key, value)| (key[prefix.len()..].into(), value)).collect()
        };
        let mut files = take_all(FILE_PREFIX);
        files.shrink_to_fit();
        let mounts = take_all(VOLUME_PREFIX).iter().map(|(mount, _)| mount.clone()).collect();

        let cluster_ca = annotations.remove(CLUSTER_CA).map(intern);
        let volumes = annotations.remove(SOCKET).map(|socket| {
            let source = Source::Agent { socket: socket.into(), pod_uid: pod_uid.to_owned() };
            DeferredVolumes { mounts, cluster_ca, source, is_written: AtomicBool::new(false) }
        });
        Self { files, volumes }
    }

    /// Returns the content of the deferred file that is mounted at `mount`.
    pub fn file(&self, mount: &Path) -> Option<&str> {
        self.files.iter().find(|(path, _)| path == mount).map(|(_, content)| content.as_str())
    }

    /// Returns whether the file or volume at `mount` may not exist on the host yet.
    pub fn is_deferred(&self, mount: &Path) -> bool {
        self.file(mount).is_some() || self.pending_volume(mount).is_some()
    }

    /// Returns the volumes if one of them is mounted at `mount` and may not exist yet.
    pub fn pending_volume(&self, mount: &Path) -> Option<&DeferredVolumes> {
        let volumes = self.volumes.as_ref().filter(|volumes| !volumes.is_written.load(Ordering::Acquire))?;
        volumes.mounts.iter().any(|path| path == mount).then_some(volumes)
    }
}

/// Creates the host file of a mount. An empty file is a termination log, which any user may write and which is never replaced.
///
/// # Errors
/// Fails if the file or its directory cannot be created, or is a symlink.
pub fn create_file(path: &Path, content: &str) -> io::Result<()> {
    // Other containers may be reading the file. A worker may have replaced it, or made it huge.
    let has_content = |file: File| {
        let start = io::read_to_string(file.take(content.len() as u64 + 1));
        content.is_empty() || start.is_ok_and(|start| start == content)
    };
    if untrusted::open_regular_file(path).is_ok_and(has_content) {
        return Ok(());
    }

    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mode = if content.is_empty() { 0o666 } else { 0o644 };
    let mut file = untrusted::open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC, mode)?;
    file.write_all(content.as_bytes())?;
    file.set_permissions(Permissions::from_mode(mode))
}

/// Shares one copy of the CA between all containers.
fn intern(pem: String) -> Arc<str> {
    static LATEST: Mutex<Option<Arc<str>>> = Mutex::new(None);
    let mut latest = LATEST.lock();
    latest.take_if(|latest| **latest != *pem);
    latest.get_or_insert_with(|| pem.into()).clone()
}

impl DeferredVolumes {
    /// Describes volumes that the kubelet writes on a request to the agent's `socket`.
    pub fn new(socket: PathBuf, mounts: Vec<PathBuf>, cluster_ca: Option<Arc<str>>) -> Self {
        let source = Source::Agent { socket, pod_uid: String::new() };
        Self { mounts, cluster_ca, source, is_written: AtomicBool::new(false) }
    }

    /// Describes the volumes in a worker. All containers share one copy of `cluster_ca`.
    pub fn with_writer(writer: Box<dyn VolumeWriter>, mounts: Vec<PathBuf>, cluster_ca: Option<String>) -> Self {
        let cluster_ca = cluster_ca.map(intern);
        Self { mounts, cluster_ca, source: Source::Runtime(writer), is_written: AtomicBool::new(false) }
    }

    /// Blocks until the kubelet has written the volumes.
    ///
    /// # Errors
    /// Fails if the kubelet is not running or cannot set up a volume.
    pub fn request(&self) -> io::Result<()> {
        match &self.source {
            Source::Agent { socket, pod_uid } => request_from_agent(socket, pod_uid)?,
            Source::Runtime(writer) => writer.write()?,
        }
        self.is_written.store(true, Ordering::Release);
        Ok(())
    }
}

fn request_from_agent(socket: &Path, pod_uid: &str) -> io::Result<()> {
    let request = WriteVolumes { pod_uid: pod_uid.to_owned() };
    let cause = match rpc::call_blocking(Peer::Agent, socket, &request, REQUEST_TIMEOUT) {
        Ok(()) => return Ok(()),
        Err(CallError::Connect(_, error) | CallError::Exchange(_, error)) => {
            format!("the kubelet is unreachable: {error}")
        }
        // The agent opens its socket before it starts the kubelet.
        Err(CallError::Fault(fault)) if fault.code() == FaultCode::Unimplemented => {
            "the kubelet is unreachable: the agent is still starting".to_owned()
        }
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("failed to set up volumes: {cause}")))
}

/// Serves volume requests on the agent's socket, by calling `write` with the Pod's UID. The runtime reports an error to the exec client.
pub fn serve<F, E>(server: &Server, write: impl Fn(String) -> F + Send + Sync + 'static)
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: ToString,
{
    let slots = Arc::new(Semaphore::new(CONCURRENT_REQUESTS_MAX));
    server.handle(move |request: WriteVolumes| {
        let slots = slots.clone();
        let writing = write(request.pod_uid);
        async move {
            let _slot = slots.acquire().await;
            let written = timeout(REQUEST_TIMEOUT, writing).await;
            let written = written.map_err(|elapsed| Fault::new(FaultCode::Failed, elapsed))?;
            written.map_err(|error| Fault::new(FaultCode::Failed, error))
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &Path, pod_uid: &str) -> DeferredFiles {
        let volumes = DeferredVolumes::new(socket.to_owned(), vec!["/data/".into()], Some("PEM".into()));
        let mut annotations = HashMap::from([("other".to_owned(), String::new())]);
        DeferredFiles { files: vec![("/etc/hosts".into(), "hosts".into())], volumes: Some(volumes) }
            .annotate(&mut annotations);

        let files = DeferredFiles::take(&mut annotations, pod_uid);
        assert_eq!(Vec::from_iter(annotations.keys()), ["other"]);
        files
    }

    #[test]
    fn annotations_round_trip() {
        let files = received(Path::new("socket"), "uid");
        assert_eq!((files.file(Path::new("/etc/hosts")), files.file(Path::new("/data"))), (Some("hosts"), None));
        assert!(files.pending_volume(Path::new("/etc/hosts")).is_none());
        assert_eq!(files.pending_volume(Path::new("/data")).expect("a volume").cluster_ca.as_deref(), Some("PEM"));
    }

    #[tokio::test]
    async fn volumes_are_pending_until_a_request_succeeds() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let socket = dir.path().join(rpc::AGENT_SOCKET);
        let request = async |pod_uid| {
            let files = received(&socket, pod_uid);
            let blocking = move || {
                let result = files.volumes.as_ref().expect("volumes").request();
                assert_eq!(files.pending_volume(Path::new("/data")).is_none(), result.is_ok());
                result.map_err(|error| error.to_string())
            };
            tokio::task::spawn_blocking(blocking).await.expect("no panic")
        };
        assert!(request("known").await.expect_err("no kubelet").contains("the kubelet is unreachable"));

        let (server, serving) = Server::bind(Peer::Agent, &socket).expect("a socket");
        tokio::spawn(serving);
        assert!(request("known").await.expect_err("no handler").contains("the kubelet is unreachable"));

        let write = |uid: String| async move { if uid == "known" { Ok(()) } else { Err(format!("no {uid}")) } };
        serve(&server, write);
        assert_eq!(request("known").await, Ok(()));
        assert_eq!(request("other").await, Err("failed to set up volumes: no other".to_owned()));
    }

    #[test]
    fn planted_symlink_is_not_written_through() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("file");
        let target = dir.path().join("target");
        std::os::unix::fs::symlink(&target, &path).expect("create symlink");

        for content in ["", "hosts"] {
            assert!(create_file(&path, content).is_err());
        }
        assert!(!target.exists());
    }

    #[test]
    fn hosts_file_is_refreshed_but_termination_message_is_kept() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join("pod/file");
        for (content, expected) in [("old", "old"), ("new", "new"), ("", "new")] {
            create_file(&path, content).expect("create file");
            assert_eq!(fs::read_to_string(&path).expect("read file"), expected);
        }
    }
}
