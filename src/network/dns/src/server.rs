//! Serves DNS over UDP and TCP.

use std::{io, sync::Arc, time::Duration};

use component_base::{failpoint, panics};
use hickory_proto::op::{Message, MessageType};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
    time::timeout,
};

use crate::{
    resolver::Resolver,
    wire::{self, MAX_UDP_BYTES, MIN_UDP_BYTES},
};

/// Further datagrams are dropped. This exceeds the forwarder's limit, so slow upstream servers cannot block cluster
/// names.
const MAX_UDP_QUERIES: usize = 2048;
/// Further connections are closed.
const MAX_TCP_CONNECTIONS: usize = 512;
/// The time that a client has to send a query or to receive its response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster DNS server. Clones share their records and cache.
#[derive(Clone)]
pub struct Server {
    resolver: Arc<Resolver>,
}

impl Server {
    pub(crate) fn new(resolver: Resolver) -> Self {
        Self { resolver: Arc::new(resolver) }
    }

    /// Serves until the future is dropped.
    pub async fn serve_udp(self, socket: UdpSocket) {
        let socket = Arc::new(socket);
        let mut queries = JoinSet::new();
        let mut buffer = vec![0; MAX_UDP_BYTES.into()];

        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
            failpoint::check("dns");
            // A client's bytes must not be able to end this loop.
            let Ok(Some(request)) = panics::catch_sync("dns-query", || decode_request(&buffer[..length])) else {
                continue;
            };
            if !has_capacity(&mut queries, MAX_UDP_QUERIES) {
                continue;
            }

            let resolver = self.resolver.clone();
            let socket = socket.clone();
            queries.spawn(panics::catch("dns-query", async move {
                let limit = request.max_payload().clamp(MIN_UDP_BYTES, MAX_UDP_BYTES);
                if let Some(response) = wire::encode(resolver.respond(&request).await, limit) {
                    // The client retransmits its query.
                    let _ = socket.send_to(&response, client).await;
                }
            }));
        }
    }

    /// Serves until the future is dropped.
    pub async fn serve_tcp(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        net_utils::accept(listener, |stream, _| {
            if has_capacity(&mut connections, MAX_TCP_CONNECTIONS) {
                connections.spawn(panics::catch("dns-connection", self.clone().serve_connection(stream)));
            }
        })
        .await;
    }

    async fn serve_connection(self, mut stream: TcpStream) -> io::Result<()> {
        while let Some(request) = decode_request(&timeout(TCP_TIMEOUT, wire::read_frame(&mut stream)).await??) {
            let Some(response) = wire::encode(self.resolver.respond(&request).await, u16::MAX) else { break };
            timeout(TCP_TIMEOUT, wire::write_frame(&mut stream, &response)).await??;
        }
        Ok(())
    }
}

/// Ignores responses, because replying to one could start an endless exchange with another server.
fn decode_request(bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().filter(|message| message.metadata.message_type == MessageType::Query)
}

/// Reaps the finished tasks, and returns whether fewer than `limit` remain.
fn has_capacity<T: 'static>(tasks: &mut JoinSet<T>, limit: usize) -> bool {
    while tasks.try_join_next().is_some() {}
    tasks.len() < limit
}
