//! A local socket that stands in for one UDP port of a remote Pod.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc};

use parking_lot::Mutex;

use super::{StreamTunnel, UdpSender, udp::DatagramSocket};

/// Tunnels each client's datagrams as a flow, and sends the replies from the Pod's address.
pub struct UdpListener {
    tunnel: Arc<StreamTunnel>,
    pod: SocketAddr,
    socket: DatagramSocket,
    flows: Mutex<HashMap<SocketAddr, UdpSender>>,
}

impl UdpListener {
    pub fn bind(tunnel: Arc<StreamTunnel>, pod: SocketAddr) -> io::Result<Arc<Self>> {
        let socket = DatagramSocket::new(std::net::UdpSocket::bind(cni::dial_address(pod))?)?;
        Ok(Arc::new(Self { tunnel, pod, socket, flows: Mutex::default() }))
    }

    /// Forwards the datagrams that arrive at the socket.
    pub async fn serve(self: &Arc<Self>) {
        let Err(error) = self.socket.receive_all(|datagram, client| self.forward(datagram, client)).await;
        tracing::warn!(pod = %self.pod, %error, "failed to receive datagrams for a Pod on another node");
    }

    pub fn forward(self: &Arc<Self>, datagram: &[u8], client: SocketAddr) {
        let mut flows = self.flows.lock();
        if let Some(sender) = flows.get(&client) {
            return sender.send(datagram);
        }

        let listener = self.clone();
        let reply = move |datagram: &[u8]| listener.socket.send(datagram, Some(client));
        let Some((sender, flow)) = self.tunnel.open_udp(client.ip(), self.pod, reply) else { return };
        sender.send(datagram);
        flows.insert(client, sender);

        let listener = self.clone();
        self.tunnel.context.tasks.isolated().spawn("tunnel-udp-flow", async move {
            flow.await;
            listener.flows.lock().remove(&client);
        });
    }

    pub fn has_flows(&self) -> bool {
        !self.flows.lock().is_empty()
    }
}
