//! Starts the tunnel between nodes, and connects it to the kubelet and the service proxy.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use component_base::Tasks;
use futures::{FutureExt, future::BoxFuture};
use kube_proxy::{DatagramSink, Forwarded, UdpFlow};
use node_tunnel::{Caller, StreamTunnel, Tunnel};
use tokio::net::TcpStream;

use super::Context;
use crate::Config;

pub fn start(context: &Context, config: &Config, tasks: &Tasks) -> Arc<Tunnel> {
    let config = node_tunnel::Config {
        client: context.client.clone(),
        node_name: context.node_name.clone(),
        network: context.network,
        tls: config.identity.kubelet_client_tls(),
        guest_socket: config.data_dir.path().join("runtime").join(runtime_ipc::mesh::SOCKET),
        problems: context.problems.clone(),
        entropy: config.entropy.clone(),
    };
    Tunnel::start(config, tasks)
}

pub fn kubelet_handler(tunnel: Arc<Tunnel>) -> kubelet::TunnelHandler {
    Arc::new(move |node, request| {
        let tunnel = tunnel.clone();
        async move { tunnel.serve(node.map_or(Caller::ControlPlane, Caller::Node), request).await }.boxed()
    })
}

pub fn proxy_mesh(tunnel: &Tunnel) -> Arc<dyn kube_proxy::Mesh> {
    Arc::new(ProxyMesh(tunnel.streams()))
}

struct ProxyMesh(Arc<StreamTunnel>);

impl kube_proxy::Mesh for ProxyMesh {
    fn has(&self, pod: IpAddr) -> bool {
        self.0.is_remote(pod)
    }

    fn forward(&self, client: TcpStream, pod: SocketAddr) -> BoxFuture<'_, Forwarded> {
        self.0.forward_tcp(client, pod).boxed()
    }

    fn open_udp(&self, client: IpAddr, pod: SocketAddr, receive: DatagramSink) -> Option<UdpFlow> {
        let (sender, run) = self.0.open_udp(client, pod, receive)?;
        Some(UdpFlow { send: Box::new(move |datagram| sender.send(datagram)), run: run.boxed() })
    }
}
