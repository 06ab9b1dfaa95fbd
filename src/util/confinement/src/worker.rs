//! The profile of a Wasm worker.

use std::{os::fd::OwnedFd, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::{Error, Layers};

/// The confinement of a process that runs guests.
///
/// Its root is empty and read-only, except for:
///
/// - `/dev/{null,zero,full,random,urandom}`, and a small private `/dev/shm`.
/// - `/proc/self/{fd,maps,pagemap,stat,statm,status}`, `/proc/{cpuinfo,meminfo,stat}` and `/proc/sys/vm/max_map_count`.
///
/// It can create TCP and UDP sockets and connected Unix socket pairs, but cannot connect to a Unix socket. Each attached path is a mount of
/// its own, so a hard link or a rename between two of them fails with `EXDEV`.
///
/// It can reopen its descriptors through `/proc/self/fd`, with any access. So pass it sockets and pipes, also as its standard streams, and
/// never a directory or a file that it must not change.
#[derive(Debug, Default)]
pub struct Worker {
    /// The network namespace to enter. `None` stays in the parent's.
    pub network: Option<OwnedFd>,
    /// Whether to keep `CAP_NET_BIND_SERVICE`.
    pub may_bind_low_ports: bool,
    /// The accessible paths if the worker cannot have a mount namespace.
    pub rootless: PathRules,
}

/// Host paths that stay accessible under Landlock, with everything below them. Missing paths are skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathRules {
    /// Readable paths.
    pub read_only: Vec<PathBuf>,
    /// Readable and writable paths, including devices.
    pub read_write: Vec<PathBuf>,
}

impl Worker {
    /// Confines the calling process irrevocably.
    ///
    /// # Errors
    /// Fails if the process has several threads or an open directory, or if a layer that the kernel offers cannot be set up.
    pub fn apply(self) -> Result<Layers, Error> {
        Err(Error::Syscall { action: "confine the worker", source: std::io::ErrorKind::Unsupported.into() })
    }
}
