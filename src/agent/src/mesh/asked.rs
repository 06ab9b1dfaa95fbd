//! Connections of guests where the kernel may not be told: a guest's runtime asks for the way first ([`runtime_ipc::mesh`]), and
//! finds the pod's own address listened at, as any of 127.0.0.0/8 can be.

use std::{collections::HashMap, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::Notify};

use super::Mesh;

/// How long a way stays open that nobody takes.
const IDLE: Duration = Duration::from_secs(10);
/// How many are open at once. Beyond that pods are refused.
const WAYS_MAX: usize = 4096;

/// Opens the way to whichever pod is asked for at `socket`.
pub async fn serve(mesh: Arc<Mesh>, socket: PathBuf) {
    let ways = Arc::new(Ways { mesh, open: Mutex::default() });
    let open = |pod| {
        if let Err(error) = ways.open(pod) {
            tracing::warn!(%pod, %error, "there is no way to a pod of another machine");
        }
    };
    if let Err(error) = runtime_ipc::mesh::serve(&socket, open).await {
        tracing::error!(%error, "guests do not reach pods of other machines");
    }
}

/// The pods that are listened for, and how each one's listener is told that it was asked for again.
struct Ways {
    mesh: Arc<Mesh>,
    open: Mutex<HashMap<SocketAddr, Arc<Notify>>>,
}

impl Ways {
    /// Makes sure that a pod of another machine is listened for.
    fn open(self: &Arc<Self>, pod: SocketAddr) -> io::Result<()> {
        if self.mesh.map.load().find(pod.ip()).is_none() {
            return Ok(());
        }

        let mut open = self.open.lock();
        if let Some(asked) = open.get(&pod) {
            asked.notify_one();
            return Ok(());
        }

        if open.len() >= WAYS_MAX {
            return Err(io::Error::other(format!("{WAYS_MAX} others were asked for just now")));
        }

        let listener = match std::net::TcpListener::bind(cni::dial_address(pod)) {
            // Another node's agent on this machine does it.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
            bound => bound?,
        };
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let asked = Arc::new(Notify::new());
        open.insert(pod, asked.clone());
        tokio::spawn(self.clone().listen(pod, listener, asked));
        Ok(())
    }

    async fn listen(self: Arc<Self>, pod: SocketAddr, listener: TcpListener, asked: Arc<Notify>) {
        loop {
            tokio::select! {
                Ok((client, _)) = listener.accept() => {
                    let ways = self.clone();
                    tokio::spawn(async move { ways.mesh.carry_or_reset(client, pod).await });
                }
                () = asked.notified() => {}
                () = tokio::time::sleep(IDLE) => {
                    let mut open = self.open.lock();
                    // Who asks after this finds nothing, and has it opened again.
                    if asked.notified().now_or_never().is_none() {
                        open.remove(&pod);
                        drop(listener);
                        return;
                    }
                }
            }
        }
    }
}
