//! Supports a `terminationMessagePath` inside a volume, where WASI cannot mount a file.
//!
//! The guest writes to the volume, and the message is copied to the kubelet's file when the container exits. This also leaves
//! a volume at `/` as the only preopen, as with `wasmtime run --dir`, which some programs require.

use std::{fs, path::Path};

use super::{Filesystem, Mount};

/// The kubelet reads only the end of the message, and much less than this.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// The mount of a termination log that a volume covers.
#[derive(Debug, Clone)]
pub(crate) struct TerminationLog(Mount);

impl TerminationLog {
    /// Removes the mount at `path` from `mounts` if a volume or a durable root covers it.
    pub fn take(mounts: &mut Vec<Mount>, path: &str, has_durable_root: bool) -> Option<Self> {
        let covers = |volume: &Mount| Path::new(path).parent().is_some_and(|dir| dir.starts_with(&volume.container));
        let index = mounts.iter().position(|mount| mount.container == path)?;
        (has_durable_root || mounts.iter().any(covers)).then(|| Self(mounts.remove(index)))
    }

    /// Copies the message, if the guest wrote one.
    pub fn publish(&self, filesystem: &Filesystem) {
        if let Ok(message) = filesystem.read(Path::new(&self.0.container), MESSAGE_BYTES_MAX)
            && let Err(error) = fs::write(&self.0.host, message)
        {
            tracing::warn!(%error, path = %self.0.host.display(), "failed to write the termination message");
        }
    }
}
