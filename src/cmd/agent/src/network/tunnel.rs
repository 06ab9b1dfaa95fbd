//! Starts the tunnel between nodes, and connects it to the kubelet and the service proxy.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use component_base::Tasks;
use futures::{FutureExt, future::BoxFuture};
use kube_proxy::{DatagramSink, MeshStream, UdpFlow};
use node_tunnel::{Caller, StreamTunnel, Tunnel};
use runtime_ipc::rpc;

use super::Context;
use crate::Config;

pub fn start(context: &Context, config: &Config, guest_socket: Option<rpc::Server>, tasks: &Tasks) -> Arc<Tunnel> {
    let config = node_tunnel::Config {
        peers: context.peers.clone(),
        node_name: context.node_name.clone(),
        network: context.network,
        tls: config.identity.kubelet_client_tls(),
        guest_socket,
        problems: context.problems.clone(),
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

    fn connect(&self, client: IpAddr, pod: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn MeshStream>>> {
        async move { Ok(Box::new(self.0.connect_tcp(pod, client).await?) as Box<dyn MeshStream>) }.boxed()
    }

    fn open_udp(&self, client: IpAddr, pod: SocketAddr, receive: DatagramSink) -> Option<UdpFlow> {
        let (sender, run) = self.0.open_udp(client, pod, receive)?;
        Some(UdpFlow { send: Box::new(move |datagram| sender.send(datagram)), run: run.boxed() })
    }
}
