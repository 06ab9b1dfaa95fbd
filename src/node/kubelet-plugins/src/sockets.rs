//! The kubelet's own sockets in the kubelet directory: device plugin registration and the pod resources API.
//!
//! A device plugin that runs on the host expects its socket without any Pod having asked for the directory. So a node
//! serves both from its start, but gives way to any other that [claims](super::directory) the directory.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::{
        fs::{DirBuilderExt, FileTypeExt, MetadataExt},
        net::UnixListener as StdListener,
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use net_utils::unix;
use plugin_api::server;
use rustix::net::SocketType;
use tokio::net::UnixListener;

use super::{
    ActivePods, Plugins, devices,
    directory::{DEVICE_PLUGINS, POD_RESOURCES},
};

const NAME: &str = "kubelet.sock";

pub(super) struct Sockets {
    registration: Socket,
    pod_resources: Socket,
}

impl Sockets {
    /// Returns whether any process listens on the registration socket in `dir`.
    pub fn are_served(dir: &Path) -> bool {
        unix::connect(&dir.join(DEVICE_PLUGINS).join(NAME), SocketType::STREAM).is_ok()
    }

    /// Replaces the sockets in `dir`.
    pub fn bind(dir: &Path) -> io::Result<Self> {
        let pod_resources = Socket::bind(&dir.join(POD_RESOURCES))?;
        Ok(Self { registration: Socket::bind(&dir.join(DEVICE_PLUGINS))?, pod_resources })
    }

    /// Returns false if another node has replaced them.
    pub fn are_current(&self) -> bool {
        self.registration.is_current() && self.pod_resources.is_current()
    }
}

struct Socket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl Socket {
    /// Removes all sockets in `dir` first, which makes the device plugins that are running register again.
    fn bind(dir: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        for entry in fs::read_dir(dir)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket())) {
            // Its plugin may just have removed it.
            let _ = fs::remove_file(entry.path());
        }

        let path = dir.join(NAME);
        let listener = StdListener::from(unix::listen(&path, SocketType::STREAM).map_err(io::Error::other)?);
        Ok(Self { listener: UnixListener::from_std(listener)?, inode: path.metadata()?.ino(), path })
    }

    fn is_current(&self) -> bool {
        self.path.metadata().is_ok_and(|metadata| metadata.ino() == self.inode)
    }
}

/// Earlier releases take a directory with the registration socket for another kubelet's, which would break CSI after a
/// rollback.
impl Drop for Socket {
    fn drop(&mut self) {
        if self.is_current() {
            // A stale socket is replaced at the next start.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Serves the node's current sockets until the task is cancelled, and then removes them.
pub async fn serve(plugins: Arc<Plugins>, pods: impl ActivePods) {
    struct CloseOnDrop<'a>(&'a Plugins);
    impl Drop for CloseOnDrop<'_> {
        fn drop(&mut self) {
            self.0.sockets.send_replace(None);
        }
    }

    let _close = CloseOnDrop(&plugins);
    let mut changes = plugins.sockets.subscribe();
    loop {
        let sockets = changes.borrow_and_update().clone();
        let serving = async {
            let sockets = sockets?;
            let shared = plugins.clone();
            let register = move |call| devices::plugin::route(shared.clone(), call);
            let shared = plugins.clone();
            let pods = pods.clone();
            let list = move |call| devices::pod_resources::route(shared.clone(), pods.clone(), call);
            let (never, _) = tokio::join!(
                server::serve(&sockets.registration.listener, register),
                server::serve(&sockets.pod_resources.listener, list)
            );
            Some(never)
        };
        tokio::select! {
            Some(never) = serving => match never {},
            Ok(()) = changes.changed() => {}
        }
    }
}
