//! The errors of volume setup, which appear in `FailedMount` Events.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{MountError, claims::ClaimError, mount_manager, payload::PayloadError};

/// A failure to set up a volume.
#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\" : {source}")]
pub struct VolumeError {
    /// The volume name, or empty if the failure concerns all volumes.
    pub volume: String,
    /// The cause.
    pub source: SetupError,
}

/// The cause of a [`VolumeError`].
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("{0} is not supported on this node yet")]
    Unsupported(&'static str),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    VolumeMode(MountError),
    #[error(transparent)]
    Mount(#[from] mount_manager::Error),
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error("failed to fetch token: {0}")]
    Token(#[source] kube::Error),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("failed to mount tmpfs: {0}")]
    Tmpfs(#[source] io::Error),
    #[error("hostPath type check failed: {} is not {expected}", path.display())]
    HostPathType { path: PathBuf, expected: &'static str },
    /// The data of the provisioned local volume at this path is missing.
    #[error(
        "{0} no longer exists on this node: it was deleted, or its disk or data directory has been replaced; run \
         `coracle snapshot restore-volumes`, or delete the PVC"
    )]
    Lost(String),
    /// Deferred volumes were requested before their validation, or after the Pod's removal.
    #[error("the pod's volumes are not valid")]
    NotValidated,
}

impl SetupError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }
}
