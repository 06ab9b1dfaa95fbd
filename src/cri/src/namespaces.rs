//! Helpers for the Linux namespace options of Pods and containers in CRI. No I/O.

use std::ops::Range;

use crate::v1::{ContainerConfig, IdMapping, NamespaceMode, NamespaceOption, UserNamespace};

/// A Linux namespace that has its own sysctls. A Pod gets a private one unless it shares the host's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Namespace {
    /// The IPC namespace.
    Ipc,
    /// The network namespace.
    Network,
}

impl Namespace {
    /// Returns the namespace of a sysctl (in dotted form), or `None` if the sysctl is node-wide.
    pub fn for_sysctl(name: &str) -> Option<Self> {
        if ["kernel.sem", "kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|prefix| name.starts_with(prefix)) {
            Some(Self::Ipc)
        } else {
            name.starts_with("net.").then_some(Self::Network)
        }
    }

    /// The name that Kubernetes uses in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ipc => "IPC",
            Self::Network => "Net",
        }
    }
}

/// A sandbox requests a user namespace mapping that is not supported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IdMappingError {
    /// There is not exactly one non-empty UID mapping that starts at container ID 0.
    #[error("user namespace must have exactly one UID mapping, starting at container ID 0")]
    NotSingleRange,
    /// The UID and GID mappings differ.
    #[error("user namespace must have identical UID and GID mappings")]
    GidMismatch,
    /// The host ID range does not fit in 32 bits.
    #[error("user namespace mapping exceeds the range of host IDs")]
    Overflow,
}

/// Returns the host IDs of a Pod's user namespace (`hostUsers: false`), or `None` if it has none. The first ID is
/// root inside the Pod.
///
/// # Errors
/// Fails unless UIDs and GIDs map to one identical range, which other runtimes require too.
pub fn host_id_range(options: &NamespaceOption) -> Result<Option<Range<u32>>, IdMappingError> {
    let Some(userns) = options.userns_options.as_ref().filter(|userns| userns.mode() == NamespaceMode::Pod) else {
        return Ok(None);
    };
    let [IdMapping { host_id, container_id: 0, length: 1.. }] = userns.uids[..] else {
        return Err(IdMappingError::NotSingleRange);
    };
    if userns.uids != userns.gids {
        return Err(IdMappingError::GidMismatch);
    }
    let end = host_id.checked_add(userns.uids[0].length).ok_or(IdMappingError::Overflow)?;
    Ok(Some(host_id..end))
}

/// Builds the CRI user namespace for a range of host IDs; the inverse of [`host_id_range`].
pub fn user_namespace(host_ids: &Range<u32>) -> UserNamespace {
    let mappings = vec![IdMapping { host_id: host_ids.start, container_id: 0, length: host_ids.end - host_ids.start }];
    UserNamespace { mode: NamespaceMode::Pod as i32, uids: mappings.clone(), gids: mappings }
}

/// Returns the ID of the container whose PID namespace this one joins, as an ephemeral debug container does.
pub fn pid_target(config: &ContainerConfig) -> Option<&str> {
    let options = config.linux.as_ref()?.security_context.as_ref()?.namespace_options.as_ref()?;
    (options.pid() == NamespaceMode::Target).then_some(options.target_id.as_str())
}
