//! Both ends of a tunnelled UDP flow: the datagrams between one client socket and one Pod port.

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use runtime_ipc::mesh::Protocol;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, split},
    net::UdpSocket,
    sync::Semaphore,
    time::sleep,
};

use super::StreamTunnel;
use crate::{
    capsule::{self, Capsule, DATAGRAM_BYTES_MAX},
    send_queue::SendQueue,
    server::{Rejection, Session},
};

/// Maximum flows per node in each direction. Datagrams that would start further flows are dropped.
pub const FLOWS_MAX: usize = 4096;
/// A flow expires after this long without a datagram in either direction, as in conntrack.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle timeout while over three quarters of the flows are in use. Clients such as DNS resolvers use a flow for only one exchange.
const PRESSURE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a flow that failed to open discards datagrams, so that each one does not cause a new attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const QUEUE_BYTES: usize = 64 << 10;

/// Sends the datagrams of a flow.
#[derive(Debug, Clone)]
pub struct UdpSender(Arc<Flow>);

impl UdpSender {
    /// Queues a datagram, or drops it if the queue is full.
    pub fn send(&self, datagram: &[u8]) {
        self.0.send(datagram);
    }
}

#[derive(Debug)]
struct Flow {
    queue: SendQueue,
    is_active: AtomicBool,
}

impl Flow {
    fn new() -> Self {
        Self { queue: SendQueue::new(QUEUE_BYTES), is_active: AtomicBool::new(true) }
    }

    fn send(&self, datagram: &[u8]) {
        self.is_active.store(true, Ordering::Relaxed);
        self.queue.push(Capsule::Datagram(datagram));
    }

    /// Exchanges datagrams over `stream` until it ends or the flow expires. `flows` has the node's free flows.
    async fn run(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        flows: &Semaphore,
        mut receive: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let (reader, writer) = split(stream);
        let read = capsule::read_all(reader, |capsule| {
            if let Capsule::Datagram(datagram) = capsule {
                self.is_active.store(true, Ordering::Relaxed);
                receive(datagram);
            }
        });

        tokio::select! {
            result = read => result,
            result = self.queue.write_all(writer) => result,
            () = self.expired(flows) => Ok(()),
        }
    }

    async fn expired(&self, flows: &Semaphore) {
        let timeout = || if flows.available_permits() < FLOWS_MAX / 4 { PRESSURE_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        let mut idle = Duration::ZERO;
        while idle < timeout() {
            self.is_active.store(false, Ordering::Relaxed);
            sleep(PRESSURE_IDLE_TIMEOUT).await;
            idle = if self.is_active.load(Ordering::Relaxed) { Duration::ZERO } else { idle + PRESSURE_IDLE_TIMEOUT };
        }
    }
}

impl StreamTunnel {
    /// Starts a flow from `client` to a remote Pod. The future drives the flow, passes replies to `receive`, and finishes when the flow
    /// expires or fails. Returns `None` if the node has too many flows.
    pub fn open_udp<R: FnMut(&[u8]) + Send>(
        self: &Arc<Self>,
        client: IpAddr,
        pod: SocketAddr,
        receive: R,
    ) -> Option<(UdpSender, impl Future<Output = ()> + Send + use<R>)> {
        let permit = self.outgoing_flows.clone().try_acquire_owned().ok()?;
        let (tunnel, flow) = (self.clone(), Arc::new(Flow::new()));
        let sender = UdpSender(flow.clone());

        let run = async move {
            let _permit = permit;
            match tunnel.open_stream(Protocol::Udp, pod, client).await {
                // After an error, the client's next datagram starts a new flow.
                Ok(stream) => drop(flow.run(stream, &tunnel.outgoing_flows, receive).await),
                Err(error) => {
                    tracing::debug!(%pod, %error, "failed to open a UDP flow to another node");
                    sleep(RETRY_DELAY).await;
                }
            }
        };
        Some((sender, run))
    }

    /// Opens a socket to a local Pod for a remote `client`.
    pub(crate) fn accept_udp(&self, pod: SocketAddr, client: Option<IpAddr>) -> Result<Session, Rejection> {
        let source = self.source_address(pod, client)?.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        let flows = self.incoming_flows.clone();
        let permit = flows.clone().try_acquire_owned().map_err(|_| Rejection::Overloaded("UDP flows"))?;
        let socket = std::net::UdpSocket::bind(source)?;
        socket.connect(cni::dial_address(pod))?;
        let socket = DatagramSocket::new(socket)?;

        Ok(Box::new(|stream| {
            async move {
                let (_permit, flow) = (permit, Flow::new());
                tokio::select! {
                    _ = flow.run(stream, &flows, |datagram| socket.send(datagram, None)) => {}
                    // The Pod's port is closed. Ending the flow lets a Service choose another endpoint.
                    _ = socket.receive_all(|datagram, _| flow.send(datagram)) => {}
                }
            }
            .boxed()
        }))
    }
}

/// A UDP socket that never blocks a sender, and holds no buffer while it is idle.
#[derive(Debug)]
pub struct DatagramSocket(UdpSocket);

impl DatagramSocket {
    pub fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket).map(Self)
    }

    /// Sends to `destination` or the connected peer, and drops the datagram on any error.
    pub fn send(&self, datagram: &[u8], destination: Option<SocketAddr>) {
        // tokio's `try_send` would drop the datagrams of a new socket until the reactor has seen it writable.
        let flags = rustix::net::SendFlags::empty();
        let _ = match destination {
            Some(destination) => rustix::net::sendto(&self.0, datagram, flags, &destination),
            None => rustix::net::send(&self.0, datagram, flags),
        };
    }

    /// Calls `receive` with each datagram and its source, until the socket reports an error.
    pub async fn receive_all(&self, mut receive: impl FnMut(&[u8], SocketAddr)) -> io::Result<Infallible> {
        loop {
            if self.0.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
                return Err(self.0.take_error()?.unwrap_or(io::ErrorKind::ConnectionRefused.into()));
            }

            let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
            match self.0.try_recv_buf_from(&mut buffer) {
                Ok((_, source)) => receive(&buffer, source),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            tokio::task::consume_budget().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::duplex, time::Instant};

    use super::*;

    /// Runs a flow that receives a datagram every second for `active_seconds`, and returns its lifetime in seconds.
    async fn lifetime(active_seconds: u64, free_flows: usize) -> u64 {
        let ((near, far), flows) = (duplex(1024), Semaphore::new(free_flows));
        let (flow, peer, started) = (Flow::new(), Flow::new(), Instant::now());
        let send = async {
            for _ in 0..active_seconds {
                sleep(Duration::from_millis(999)).await;
                peer.send(b"ping");
            }
            std::future::pending::<()>().await;
        };

        tokio::select! {
            result = flow.run(near, &flows, |_| ()) => result.expect("no I/O error"),
            _ = peer.queue.write_all(far) => unreachable!("the queue stays open"),
            () = send => {}
        }
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn flow_expires_only_when_idle() {
        assert_eq!(lifetime(0, FLOWS_MAX).await, 30);
        assert_eq!(lifetime(100, FLOWS_MAX).await, 130);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_flow_expires_early_when_flows_are_scarce() {
        assert_eq!(lifetime(0, 10).await, 2);
        assert_eq!(lifetime(100, 10).await, 102);
    }

    #[tokio::test]
    async fn closed_port_ends_receiving() {
        let bind = || std::net::UdpSocket::bind("127.0.0.1:0").expect("bind a socket");
        let (socket, peer) = (bind(), bind());
        socket.connect(peer.local_addr().expect("a bound socket")).expect("connect");
        let socket = DatagramSocket::new(socket).expect("register the socket");
        drop(peer);

        socket.send(b"ping", None);

        let Err(error) = socket.receive_all(|_, _| ()).await;
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
