//! The layers of confinement that are active in a process.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Error, capabilities, root, rootless, seccomp, spawn};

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

impl Layers {
    /// Returns the layers that a worker of the calling process would have. This changes nothing, and takes a few milliseconds.
    ///
    /// # Errors
    /// Fails if a worker could not start either.
    pub fn probe() -> Result<Self, Error> {
        // These steps of a worker affect only the calling thread.
        let steps = || {
            let pid_namespace = spawn::unshare_pids().map_err(Error::syscall("create the PID namespace"))?;
            let root = root::Root::unshare().map_err(Error::syscall("create the mount namespace"))?;
            let entered =
                root.map(root::Root::enter).transpose().map_err(Error::syscall("change the root directory"))?;
            capabilities::limit_to(capabilities::for_worker(true)?)?;
            Ok::<_, Error>((pid_namespace, entered.is_some()))
        };
        let (pid_namespace, mount_namespace) =
            spawn::on_new_thread(|| Ok(steps())).map_err(Error::syscall("start a thread"))??;
        let needs_user_namespace = !mount_namespace && capabilities::for_worker(true)?.is_empty();

        Ok(Self {
            mount_namespace,
            pid_namespace,
            user_namespace: needs_user_namespace && rootless::can_create_user_namespace(),
            landlock: !mount_namespace && rootless::has_landlock(),
            seccomp: seccomp::is_available(),
        })
    }
}

/// Returns whether workers get a mount namespace, which alone keeps them from each other's files. This is the quick part of
/// [`Layers::probe`].
pub fn has_mount_namespaces() -> bool {
    spawn::on_new_thread(|| Ok(root::Root::unshare()?.is_some())).unwrap_or(false)
}

/// Lists the active layers, as in `seccomp, Landlock`.
impl fmt::Display for Layers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layers = [
            (self.seccomp, "seccomp"),
            (self.landlock, "Landlock"),
            (self.mount_namespace, "mount namespace"),
            (self.pid_namespace, "PID namespace"),
            (self.user_namespace, "user namespace"),
        ];
        let names = Vec::from_iter(layers.into_iter().filter_map(|(is_active, name)| is_active.then_some(name)));
        if names.is_empty() { formatter.write_str("none") } else { formatter.write_str(&names.join(", ")) }
    }
}
