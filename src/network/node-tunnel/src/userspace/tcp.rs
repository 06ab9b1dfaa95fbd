//! Both ends of a tunnelled TCP connection.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures::FutureExt;
use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use runtime_ipc::mesh::Protocol;
use tokio::{
    io::{AsyncRead, AsyncWrite, copy_bidirectional},
    net::{TcpSocket, TcpStream},
};

use super::StreamTunnel;
use crate::server::{Rejection, Session};

impl StreamTunnel {
    /// Opens a connection to a remote Pod on behalf of `client`.
    ///
    /// # Errors
    /// If the Pod is unreachable.
    pub async fn connect_tcp(
        &self,
        pod: SocketAddr,
        client: IpAddr,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        self.open_stream(Protocol::Tcp, pod, client).await
    }

    /// Forwards `client` in the background, and resets it if the Pod is unreachable.
    pub(super) fn spawn_forward_tcp(self: &Arc<Self>, mut client: TcpStream, pod: SocketAddr) {
        let tunnel = self.clone();
        tokio::spawn(async move {
            let _ = client.set_nodelay(true);
            let forward = async {
                let mut stream = tunnel.connect_tcp(pod, client.peer_addr()?.ip()).await?;
                copy_bidirectional(&mut client, &mut stream).await
            };

            if let Err(error) = forward.await {
                tracing::debug!(%pod, %error, "failed to forward to a Pod on another node");
                // The client must not mistake the failure for the end of the data.
                let _ = client.set_zero_linger();
            }
        });
    }

    /// Connects to a local Pod for a remote `client`.
    pub(crate) async fn accept_tcp(&self, pod: SocketAddr, client: Option<IpAddr>) -> Result<Session, Rejection> {
        let mut pod = connect(self.source_address(pod, client)?, cni::dial_address(pod)).await?;

        Ok(Box::new(|mut stream| async move { drop(copy_bidirectional(&mut stream, &mut pod).await) }.boxed()))
    }
}

async fn connect(source: Option<SocketAddr>, pod: SocketAddr) -> io::Result<TcpStream> {
    let socket = if pod.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source {
        // Defers the choice of the port to `connect`, which can reuse it for different destinations.
        setsockopt(&socket, IpBindAddressNoPort, &true)?;
        socket.bind(source)?;
    }

    socket.set_nodelay(true)?;
    socket.connect(pod).await
}
