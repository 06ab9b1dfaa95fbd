//! Guests ask for the way to pods of other machines.
//!
//! The agent knows it ([`serve`]), but where it may not tell the kernel, a connection to such a pod would go nowhere. So
//! whoever makes one for a guest asks the agent first ([`prepare`]), which then listens at that pod's address.

use std::{io, net::SocketAddr, os::unix::net::UnixListener as StdListener, path::Path};

use net_utils::unix::{self, SocketError};
use rustix::net::SocketType;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

/// Where an agent is asked, in its runtime's folder. While every pod is on this machine, or the kernel knows the way, there
/// is no such socket.
pub const SOCKET: &str = "mesh.sock";

/// As text, with room to spare.
const ADDRESS_BYTES_MAX: u64 = 64;

/// Returns when a connection to `pod` may be made. It fails by itself where there is no way.
pub async fn prepare(socket: &Path, pod: SocketAddr) {
    let Ok(mut agent) = UnixStream::connect(socket).await else { return };
    let ask = async {
        agent.write_all(pod.to_string().as_bytes()).await?;
        agent.shutdown().await?;
        // The answer is that it hangs up.
        agent.read(&mut [0]).await
    };
    if let Err(error) = ask.await {
        tracing::debug!(%pod, %error, "the agent was not asked for the way");
    }
}

/// Serves whoever asks at `path`, until this future is dropped: `open` is to have made the way when it returns.
///
/// # Errors
/// When another process answers there, or the operating system refuses.
pub async fn serve(path: &Path, open: impl Fn(SocketAddr)) -> Result<(), SocketError> {
    let failed = |source: io::Error| SocketError::Io { action: "accept at", path: path.to_owned(), source };
    let listener = StdListener::from(unix::listen(path, SocketType::STREAM)?);
    let listener = UnixListener::from_std(listener).map_err(failed)?;
    loop {
        let (mut guest, _) = listener.accept().await.map_err(failed)?;
        let mut asked = String::new();
        // What is no address is not answered either.
        if (&mut guest).take(ADDRESS_BYTES_MAX).read_to_string(&mut asked).await.is_ok()
            && let Ok(pod) = asked.parse()
        {
            open(pod);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn the_way_is_open_when_the_answer_comes_and_without_an_agent_nobody_waits() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join(SOCKET);
        let pod = SocketAddr::from(([127, 64, 64, 9], 8080));
        prepare(&path, pod).await;
        let opened = Mutex::new(Vec::new());
        let serving = serve(&path, |pod| opened.lock().expect("no panic").push(pod));
        let asking = async {
            // Until it listens there is nobody to ask.
            while opened.lock().expect("no panic").is_empty() {
                prepare(&path, pod).await;
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            served = serving => panic!("{served:?}"),
            () = asking => {}
        }
        assert_eq!(*opened.lock().expect("no panic"), [pod]);
    }
}
