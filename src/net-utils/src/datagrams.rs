//! Datagrams that are passed on: a client's go to one server for as long as it keeps talking.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{net::UdpSocket, task::JoinSet};

/// A client that was silent this long is a new one (the kernel's connection tracking keeps UDP as long).
const IDLE: Duration = Duration::from_secs(30);
/// The largest datagram.
const DATAGRAM: usize = 65_535;
/// Clients at once; datagrams of further ones are dropped, as a full connection table would.
const MAX_CLIENTS: usize = 16_384;

/// Passes on what arrives at `socket`, each new client's to the server that is chosen for it, and brings the answers back.
/// What nobody is chosen for is lost.
pub async fn relay_datagrams(socket: UdpSocket, mut choose: impl FnMut(SocketAddr) -> Option<SocketAddr>) {
    let socket = Arc::new(socket);
    let mut clients: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    let mut flows = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM];
    loop {
        tokio::select! {
            Some(ended) = flows.join_next(), if !flows.is_empty() => {
                if let Ok(client) = ended {
                    clients.remove(&client);
                }
            }
            received = socket.recv_from(&mut buffer) => {
                let Ok((length, client)) = received else { continue };
                if !clients.contains_key(&client) {
                    let Some(server) = choose(client).filter(|_| clients.len() < MAX_CLIENTS) else { continue };
                    let Ok(upstream) = connect(server).await else { continue };
                    let upstream = Arc::new(upstream);
                    flows.spawn(answers(socket.clone(), upstream.clone(), client));
                    clients.insert(client, upstream);
                }
                if let Some(upstream) = clients.get(&client) {
                    // UDP may lose a datagram; the sender asks again.
                    let _ = upstream.send(&buffer[..length]).await;
                }
            }
        }
    }
}

async fn connect(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: SocketAddr = if server.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    Ok(socket)
}

/// Brings answers back until there were none for a while.
async fn answers(socket: Arc<UdpSocket>, upstream: Arc<UdpSocket>, client: SocketAddr) -> SocketAddr {
    let mut buffer = vec![0; DATAGRAM];
    while let Ok(Ok(length)) = tokio::time::timeout(IDLE, upstream.recv(&mut buffer)).await {
        let _ = socket.send_to(&buffer[..length], client).await;
    }
    client
}
