//! `emptyDir` volumes.

use std::path::Path;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use kubelet_base::fields::NodeInfo;

use super::{SetupError, ownership, plan::Setup};

/// An `emptyDir` volume with a supported medium.
pub(super) enum EmptyDir {
    Disk,
    /// A tmpfs of this size in bytes.
    Memory(u64),
}

impl EmptyDir {
    pub(super) fn new(source: &EmptyDirVolumeSource, pod: &Pod, node: &NodeInfo) -> Result<Self, SetupError> {
        match source.medium.as_deref().unwrap_or_default() {
            "" => Ok(Self::Disk),
            "Memory" => Ok(Self::Memory(ownership::memory_bytes(source, pod, node))),
            _huge_pages => Err(SetupError::Unsupported("an emptyDir of huge pages")),
        }
    }
}

impl Setup for EmptyDir {
    fn apply(self: Box<Self>, path: &Path, group: Option<u32>) -> Result<(), SetupError> {
        match *self {
            Self::Disk => ownership::create_dir_atomically(path, group).map_err(SetupError::io(path)),
            Self::Memory(bytes) => ownership::mount_memory(path, bytes, group).map_err(SetupError::Tmpfs),
        }
    }
}

/// Returns whether the volume uses the default medium.
pub(super) fn is_on_disk(source: &EmptyDirVolumeSource) -> bool {
    source.medium.as_deref().is_none_or(str::is_empty)
}
