//! The errors of volume operations. Those that Kubernetes also has use its messages.

use std::{
    io,
    path::{Path, PathBuf},
};

use fs_utils::disk_budget::OverBudget;
use kubelet_base::rpc::RpcError;
use kubelet_plugins::DirectoryError;

/// A failure to mount, expand or unmount a volume.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NoDriver(String),
    #[error("volume mode {mode:?} not supported by driver {driver}")]
    LifecycleMode { mode: &'static str, driver: String },
    #[error("VolumeAttachment {0} is not attached: check that the driver's external-attacher is running")]
    NotAttached(String),
    #[error("driver {0} does not support NodeExpandVolume")]
    NotExpandable(String),
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    SinglePod,
    #[error("an inline volume and a PersistentVolume of the pod are both named {0:?}: rename the inline volume")]
    NameConflict(String),
    #[error("failed to find the secret {name} in the namespace {namespace}")]
    NoSecret { namespace: String, name: String },
    #[error("failed to pass key {key:?} of secret {name} to the driver: it is not UTF-8")]
    BinarySecret { name: String, key: String },
    #[error("invalid NFS server {0:?}")]
    NfsServer(String),
    #[error("invalid fsType {0:?}")]
    FsType(String),
    #[error("cannot mount unformatted disk {} as we are manipulating it in read-only mode", .0.display())]
    ReadOnlyBlank(PathBuf),
    #[error("this volume requires a node that runs as root")]
    NotRoot,
    #[error("{} is still mounted", .0.display())]
    StillMounted(PathBuf),
    #[error("failed to run {program}: install {package} on the node")]
    NotInstalled { program: &'static str, package: &'static str },
    #[error("{program} failed: {output}")]
    Command { program: &'static str, exit_code: Option<i32>, output: String },
    #[error("failed to allocate the volume: {0}")]
    Space(#[from] OverBudget),
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("failed to {action}: {source}")]
    Api { action: &'static str, source: Box<kube::Error> },
    /// An error of the staging step, which Events name differently.
    #[error(transparent)]
    Staging(Box<Self>),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

impl Error {
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    pub(super) fn api(action: &'static str) -> impl FnOnce(kube::Error) -> Self {
        move |source| Self::Api { action, source: Box::new(source) }
    }

    /// Returns the code of a driver's error.
    pub(super) fn code(&self) -> Option<tonic::Code> {
        match self {
            Self::Rpc(RpcError(status)) => Some(status.code()),
            _ => None,
        }
    }

    /// Whether a driver has rejected the call. After a timeout or a similar error, the operation may still be running.
    pub(super) fn is_final(&self) -> bool {
        use tonic::Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};

        // tonic reports a connection that broke during the call as `Unknown`.
        let is_uncertain =
            |code| matches!(code, Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable | Unknown);
        self.code().is_some_and(|code| !is_uncertain(code))
    }
}
