//! The layers of confinement that are active in a process.

use serde::{Deserialize, Serialize};

/// The active layers of a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Layers {
    /// It has its own mount, IPC and UTS namespaces, and sees only the paths that a [`crate::MountView`] attaches.
    pub mount_namespace: bool,
    /// It has its own PID namespace.
    pub pid_namespace: bool,
    /// It has its own user namespace. Only a worker without root creates one.
    pub user_namespace: bool,
    /// Landlock limits it to its [`crate::PathRules`]. Only a worker without a mount namespace uses it.
    pub landlock: bool,
    /// A seccomp allow-list is installed.
    pub seccomp: bool,
}
