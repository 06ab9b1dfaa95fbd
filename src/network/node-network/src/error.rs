//! The crate's error type.

use std::io;

use crate::kernel_features::FeatureError;

/// The reason why the host's network could not be set up or removed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process is not root, or the kernel has no nftables.
    #[error("failed to start the kernel datapath: {0}; fix that, or use a cluster with --datapath userspace")]
    Preflight(nftables::Error),
    /// Setting up the host failed on a kernel that lacks features.
    #[error(
        "failed to start the kernel datapath: {missing}: {source}; install the modules that `coracle doctor` names, or move the \
         cluster with `coracle network migrate --datapath userspace`"
    )]
    Kernel {
        /// The missing features.
        missing: FeatureError,
        /// The failure.
        source: Box<Self>,
    },
    /// Another process holds the lock of the network namespace.
    #[error(
        "another Coracle agent already runs the kernel datapath in this network namespace: stop it first, or use another network \
         namespace"
    )]
    AlreadyRunning,
    /// The kernel rejected an nftables transaction.
    #[error(transparent)]
    Nftables(#[from] nftables::Error),
    /// A netlink request, a sysctl or a command failed.
    #[error("failed to {action}: {cause}")]
    Host {
        /// A verb phrase, such as `create link coracle-host`.
        action: String,
        /// The errno, or the command's output.
        cause: io::Error,
    },
}

impl Error {
    /// For use with `map_err`.
    pub(crate) fn host<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |cause| Self::Host { action: action.into(), cause: cause.into() }
    }
}
