//! The error type of OCI spec generation.

use std::{error::Error, io, path::PathBuf};

use super::user::UserError;
use crate::cgroup::CgroupError;

/// A container setting that cannot be resolved against its image or this host.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    /// The host's cgroups cannot enforce a resource limit.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    /// The user or a group is unknown or out of range.
    #[error(transparent)]
    User(#[from] UserError),
    /// The user or a group has no mapping in the Pod's user namespace.
    #[error("user or group {id} is outside the {count} IDs of the Pod's user namespace (hostUsers: false)")]
    UnmappedId {
        /// The UID or GID in the container.
        id: u32,
        /// The number of mapped IDs.
        count: usize,
    },
    /// There is nothing to execute.
    #[error("no command specified: neither the container nor its image has one")]
    NoCommand,
    /// No capability has this name.
    #[error("unknown capability {0:?}")]
    UnknownCapability(String),
    /// A requested device cannot be read.
    #[error("device {path}: {source}")]
    Device {
        /// The host path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// This host path neither is nor contains a device.
    #[error("device {0}: not a device")]
    NotADevice(PathBuf),
    /// The node at this host path is not of the type that a CDI spec states.
    #[error("device {0}: its type differs from that in the CDI spec")]
    DeviceTypeMismatch(PathBuf),
    /// The device cgroup cannot tell this host pseudo-terminal from the container's own, which have the same numbers.
    #[error("device {0}: permissions other than read and write cannot be enforced for a pseudo-terminal")]
    RestrictedTerminal(PathBuf),
    /// A device is requested at this path in the container's own devpts.
    #[error(
        "failed to create device {0}: /dev/pts holds only the container's own terminals; use another path, such as /dev/ttyUSB0"
    )]
    InDevpts(PathBuf),
    /// The host's devices cannot be listed for a privileged container.
    #[error("/dev: {0}")]
    HostDevices(#[source] io::Error),
    /// The path of a `Localhost` seccomp profile is relative.
    #[error("seccomp profile {0:?} is not an absolute path")]
    RelativeSeccompProfile(String),
    /// A `Localhost` seccomp profile is unreadable or invalid.
    #[error("seccomp profile {path}: {source}")]
    SeccompProfile {
        /// The profile's path.
        path: String,
        /// The I/O or JSON error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// No AppArmor profile with this name is loaded.
    #[error("apparmor profile not found {0}")]
    AppArmorProfileNotFound(String),
}
