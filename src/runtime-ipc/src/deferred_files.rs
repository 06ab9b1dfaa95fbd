//! Container files that are created on first use, so that an idle Pod has none.
//!
//! In the annotations of `CreateContainer`, the kubelet names the mounts whose host paths it has not created:
//!
//! - A *deferred file*, such as the hosts file, comes with its content, and the runtime creates it. So does the log, which the
//!   runtime or the Pod's shim then also rotates.
//! - A *deferred volume* is written by the kubelet. If the container itself can read it, the runtime rejects the call with
//!   [`VolumesRequired`], and the kubelet writes the volumes and calls again. Otherwise only exec can reach the volume, and the
//!   runtime then requests it on the kubelet's socket. A guest therefore never depends on the kubelet.
//!
//! A request is one connection. The runtime writes the Pod's UID and shuts down its side, and the kubelet responds with `ok` or an error.

use std::{
    collections::HashMap,
    fs::{self, Permissions},
    io::{self, Read, Write},
    net::Shutdown,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use net_utils::unix::{self, SocketError};
use parking_lot::Mutex;
use rustix::net::SocketType;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

/// The annotation with the log's limits, as `BYTES,FILES`. It stays in the container's status if the runtime manages the log.
pub const MANAGED_LOG: &str = "coracle.dev/managed-log";
/// The mount point of the service account volume.
pub const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Followed by the mount point. The value is the file's content.
const FILE_PREFIX: &str = "coracle.dev/deferred-file:";
/// Followed by the mount point. The value is empty.
const VOLUME_PREFIX: &str = "coracle.dev/deferred-volume:";
const SOCKET: &str = "coracle.dev/volume-socket";
const CLUSTER_CA: &str = "coracle.dev/cluster-ca";

const OK: &str = "ok";
const MESSAGE_BYTES_MAX: u64 = 4096;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Further clients wait in the listen backlog.
const CONCURRENT_REQUESTS_MAX: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
#[derive(Debug, Default)]
pub struct DeferredVolumes {
    /// The mount points.
    pub mounts: Vec<PathBuf>,
    /// The `ca.crt` in [`SERVICE_ACCOUNT_DIR`], which the runtime trusts for a guest's outgoing TLS.
    pub cluster_ca: Option<Arc<str>>,
    socket: PathBuf,
    pod_uid: String,
    is_written: AtomicBool,
}

impl DeferredFiles {
    /// Adds the files and volumes to a container's annotations.
    pub fn annotate(self, annotations: &mut HashMap<String, String>) {
        let key = |prefix, mount: PathBuf| format!("{prefix}{}", mount.display());
        annotations.extend(self.files.into_iter().map(|(mount, content)| (key(FILE_PREFIX, mount), content)));

        if let Some(DeferredVolumes { mounts, cluster_ca, socket, .. }) = self.volumes {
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
        let volumes = annotations.remove(SOCKET).map(|socket| DeferredVolumes {
            pod_uid: pod_uid.to_owned(),
            ..DeferredVolumes::new(socket.into(), mounts, cluster_ca)
        });
        Self { files, volumes }
    }

    /// Returns the content of the deferred file that is mounted at `mount`.
    pub fn file(&self, mount: &Path) -> Option<&str> {
        self.files.iter().find(|(path, _)| path == mount).map(|(_, content)| content.as_str())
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
/// Fails if the file or its directory cannot be created.
pub fn create_file(path: &Path, content: &str) -> io::Result<()> {
    // Other containers may be reading the file.
    let is_current =
        if content.is_empty() { path.exists() } else { fs::read(path).is_ok_and(|old| old == content.as_bytes()) };
    if is_current {
        return Ok(());
    }

    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, content)?;
    fs::set_permissions(path, Permissions::from_mode(if content.is_empty() { 0o666 } else { 0o644 }))
}

/// Shares one copy of the CA between all containers.
fn intern(pem: String) -> Arc<str> {
    static LATEST: Mutex<Option<Arc<str>>> = Mutex::new(None);
    let mut latest = LATEST.lock();
    latest.take_if(|latest| **latest != *pem);
    latest.get_or_insert_with(|| pem.into()).clone()
}

impl DeferredVolumes {
    /// Describes volumes that the kubelet at `socket` writes on request.
    pub fn new(socket: PathBuf, mounts: Vec<PathBuf>, cluster_ca: Option<Arc<str>>) -> Self {
        Self { mounts, cluster_ca, socket, ..Self::default() }
    }

    /// Blocks until the kubelet has written the volumes.
    ///
    /// # Errors
    /// Fails if the kubelet is not running or cannot set up a volume.
    pub fn request(&self) -> io::Result<()> {
        let exchange = || {
            let mut stream = std::os::unix::net::UnixStream::connect(&self.socket)?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.write_all(self.pod_uid.as_bytes())?;
            stream.shutdown(Shutdown::Write)?;
            io::read_to_string(stream.take(MESSAGE_BYTES_MAX))
        };

        let response = exchange().unwrap_or_else(|error| format!("the kubelet is unreachable: {error}"));
        if response != OK {
            return Err(io::Error::other(format!("failed to set up volumes: {response}")));
        }
        self.is_written.store(true, Ordering::Release);
        Ok(())
    }
}

/// The kubelet's socket for volume requests.
#[derive(Debug)]
pub struct Listener(UnixListener);

impl Listener {
    /// Binds the socket. Must be called on a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the path is in use or the socket cannot be created.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let listener = UnixListener::from_std(unix::listen(path, SocketType::STREAM)?.into());
        listener.map(Self).map_err(|source| SocketError::Io { action: "register", path: path.to_owned(), source })
    }

    /// Calls `write` with the Pod UID of each request, until the future is dropped.
    pub async fn serve<F: Future<Output = Result<(), String>>>(self, write: impl Fn(String) -> F) {
        let mut requests = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.0.accept(), if requests.len() < CONCURRENT_REQUESTS_MAX => match accepted {
                    Ok((stream, _)) => requests.push(tokio::time::timeout(REQUEST_TIMEOUT, respond(stream, &write))),
                    Err(_out_of_descriptors) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                },
                // The runtime reports failures to the exec client.
                Some(_) = requests.next() => {}
            }
        }
    }
}

async fn respond<F: Future<Output = Result<(), String>>>(
    mut stream: UnixStream,
    write: &impl Fn(String) -> F,
) -> io::Result<()> {
    let mut pod_uid = String::new();
    (&mut stream).take(MESSAGE_BYTES_MAX).read_to_string(&mut pod_uid).await?;
    let response = write(pod_uid).await.err().unwrap_or_else(|| OK.to_owned());
    stream.write_all(response.as_bytes()).await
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
        let socket = dir.path().join("volumes.sock");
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

        let write = |uid: String| async move { if uid == "known" { Ok(()) } else { Err(format!("no {uid}")) } };
        tokio::spawn(Listener::bind(&socket).expect("a socket").serve(write));
        assert_eq!(request("known").await, Ok(()));
        assert_eq!(request("other").await, Err("failed to set up volumes: no other".to_owned()));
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
