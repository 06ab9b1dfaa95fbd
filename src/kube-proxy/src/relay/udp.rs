//! Relays UDP. Like conntrack, it pins each client to one endpoint until the flow expires or the endpoint stops serving.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use rustix::net::{SendFlags, send, sendto};
use tokio::{
    net::UdpSocket,
    task::{AbortHandle, JoinSet},
    time::timeout,
};

use super::{Balancer, Relay};
use crate::{DatagramSink, UdpFlow};

/// A flow expires after this long without a reply, as in conntrack.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// The limit of concurrent flows per frontend. Datagrams of further clients are dropped.
const FLOWS_MAX: usize = 16_384;

struct Flow {
    endpoint: SocketAddr,
    send: DatagramSink,
    task: AbortHandle,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Relay {
    /// Relays the datagrams of the clients that pass `accepts`, until the future is dropped.
    pub async fn serve_udp(&self, socket: UdpSocket, balancer: &Balancer, accepts: impl Fn(IpAddr) -> bool) {
        let socket = Arc::new(socket);
        let mut updates = balancer.subscribe();
        let mut flows: HashMap<SocketAddr, Flow> = HashMap::new();
        let mut tasks = JoinSet::new();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];

        loop {
            let (length, client) = tokio::select! {
                biased;
                Ok(()) = updates.changed() => {
                    let frontend = balancer.frontend();
                    flows.retain(|_, flow| frontend.serving.binary_search(&flow.endpoint).is_ok());
                    continue;
                }
                Some(finished) = tasks.join_next_with_id() => {
                    // The client may already have a newer flow.
                    if let Ok((task, client)) = finished
                        && flows.get(&client).is_some_and(|flow| flow.task.id() == task)
                    {
                        flows.remove(&client);
                    }
                    continue;
                }
                received = socket.recv_from(&mut buffer) => match received {
                    Ok(received) => received,
                    Err(_) => continue,
                },
            };

            if !flows.contains_key(&client)
                && flows.len() < FLOWS_MAX
                && accepts(client.ip())
                && let Some((endpoint, UdpFlow { send, run })) = self.open_flow(&socket, client, balancer)
            {
                let task = tasks.spawn(run.map(move |()| client));
                flows.insert(client, Flow { endpoint, send, task });
            }

            if let Some(flow) = flows.get(&client) {
                (flow.send)(&buffer[..length]);
            }
        }
    }

    /// Picks an endpoint for a new client of `socket`.
    fn open_flow(
        &self,
        socket: &Arc<UdpSocket>,
        client: SocketAddr,
        balancer: &Balancer,
    ) -> Option<(SocketAddr, UdpFlow)> {
        let frontend = Some(balancer.frontend()).filter(|frontend| frontend.source_ranges.allows(client.ip()))?;
        let endpoints = frontend.action(self.classify(client.ip())).endpoints();

        balancer.candidates(endpoints, client.ip()).find_map(|endpoint| {
            let socket = socket.clone();
            // UDP is lossy anyway, and the client retries.
            let reply: DatagramSink =
                Box::new(move |datagram| _ = sendto(&socket, datagram, SendFlags::empty(), &client));
            let flow = match self.mesh_to(&endpoint) {
                Some(mesh) => mesh.open_udp(client.ip(), endpoint.address, reply),
                None => open_direct(endpoint.address, reply)
                    .inspect_err(
                        |error| tracing::debug!(endpoint = %endpoint.address, %error, "failed to open UDP flow"),
                    )
                    .ok(),
            };
            Some((endpoint.address, flow?))
        })
    }
}

/// The flow ends when it is idle, or when an ICMP error reports that the endpoint is unreachable.
fn open_direct(endpoint: SocketAddr, reply: DatagramSink) -> io::Result<UdpFlow> {
    let any = if endpoint.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
    let upstream = std::net::UdpSocket::bind((any, 0))?;
    upstream.connect(cni::dial_address(endpoint))?;
    upstream.set_nonblocking(true)?;
    let upstream = Arc::new(UdpSocket::from_std(upstream)?);

    let sender = upstream.clone();
    let run = async move {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        while let Ok(Ok(length)) = timeout(IDLE_TIMEOUT, upstream.recv(&mut buffer)).await {
            reply(&buffer[..length]);
        }
    };
    Ok(UdpFlow { send: Box::new(move |datagram| _ = send(&sender, datagram, SendFlags::empty())), run: run.boxed() })
}
