//! UDP relay that pins each client to one backend for as long as its flow is active.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{net::UdpSocket, task::JoinSet};

/// A flow expires after this long without a reply. Matches the kernel's conntrack timeout for UDP.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Maximum concurrent flows. Datagrams from further clients are dropped, as with a full conntrack table.
const MAX_CLIENTS: usize = 16_384;

/// Relays datagrams from `socket` to the backend that `choose` picks for each new client, and relays the replies back.
///
/// A datagram is dropped if `choose` returns `None`.
pub async fn relay_datagrams(socket: UdpSocket, mut choose: impl FnMut(SocketAddr) -> Option<SocketAddr>) {
    let socket = Arc::new(socket);
    let mut clients: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    let mut flows = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        tokio::select! {
            Some(expired) = flows.join_next(), if !flows.is_empty() => {
                if let Ok(client) = expired {
                    clients.remove(&client);
                }
            }
            received = socket.recv_from(&mut buffer) => {
                let Ok((length, client)) = received else { continue };
                if !clients.contains_key(&client) {
                    let Some(backend) = choose(client).filter(|_| clients.len() < MAX_CLIENTS) else { continue };
                    let Ok(upstream) = connect(backend).await else { continue };
                    let upstream = Arc::new(upstream);
                    flows.spawn(relay_replies(socket.clone(), upstream.clone(), client));
                    clients.insert(client, upstream);
                }

                if let Some(upstream) = clients.get(&client) {
                    // UDP is lossy anyway; the sender retries.
                    let _ = upstream.send(&buffer[..length]).await;
                }
            }
        }
    }
}

async fn connect(backend: SocketAddr) -> io::Result<UdpSocket> {
    let any: SocketAddr = if backend.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(backend).await?;
    Ok(socket)
}

/// Relays replies to `client` until the flow is idle, then returns the client's address.
async fn relay_replies(socket: Arc<UdpSocket>, upstream: Arc<UdpSocket>, client: SocketAddr) -> SocketAddr {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    while let Ok(Ok(length)) = tokio::time::timeout(IDLE_TIMEOUT, upstream.recv(&mut buffer)).await {
        let _ = socket.send_to(&buffer[..length], client).await;
    }
    client
}
