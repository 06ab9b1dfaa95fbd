//! Finds an address at which this host reaches a NodePort Service.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use cluster_network::HOST_PORT_CONFLICT;
use component_helpers::messages;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::AppClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A connection that has not been reset after this long counts as forwarded.
const RESET_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of nodes that are tried.
const NODES_MAX: usize = 8;

/// Returns the IP of the Pod's node, once the Pod's status has it.
pub fn host_ip(pod: &Pod) -> Option<IpAddr> {
    pod.status.as_ref()?.host_ip.as_ref()?.parse().ok()
}

/// Connects to `port` on the nodes of `pods`, and returns the first address that forwards to a Pod.
pub async fn find_reachable(pods: &[Arc<Pod>], port: u16) -> Option<SocketAddr> {
    let ips: BTreeSet<IpAddr> = pods.iter().filter_map(|pod| host_ip(pod)).collect();
    let attempts: FuturesUnordered<_> = ips.into_iter().take(NODES_MAX).map(|ip| connect((ip, port).into())).collect();
    let mut reachable = attempts.filter_map(std::future::ready);
    timeout(CONNECT_TIMEOUT, reachable.next()).map(Result::ok).await.flatten()
}

/// Returns the message of a node of `pods` that cannot listen on a port of the app's Service.
///
/// The condition outlasts the Event, which only the first deployment sees. A user who may not read Nodes gets `None`.
pub async fn find_conflict(app: &AppClient, pods: &[Arc<Pod>]) -> Option<String> {
    let service = &format!("{}/{}", app.namespace, app.name);
    let nodes: BTreeSet<&String> = pods.iter().filter_map(|pod| pod.spec.as_ref()?.node_name.as_ref()).collect();
    for name in nodes.into_iter().take(NODES_MAX) {
        let conditions = Api::<Node>::all(app.client.clone()).get(name).await.ok()?.status?.conditions?;
        let conflict = conditions.into_iter().find(|condition| condition.type_ == HOST_PORT_CONFLICT);
        let message = conflict.and_then(|condition| condition.message);
        if let Some(message) = message.filter(|message| message.contains(&messages::service_on_node(service))) {
            return Some(message);
        }
    }
    None
}

/// Retries while the connection is rejected, because no API object reports when a node has applied a Service's
/// endpoints.
async fn connect(address: SocketAddr) -> Option<SocketAddr> {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, NotConnected};

    loop {
        match probe(address).await.map_err(|error| error.kind()) {
            Ok(()) => return Some(address),
            Err(ConnectionRefused | ConnectionReset | NotConnected) => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => return None,
        }
    }
}

/// Opens a connection and waits for the peer to close it. Without endpoints, the userspace proxy accepts and then
/// resets it.
async fn probe(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.shutdown().await?;
    timeout(RESET_TIMEOUT, stream.read(&mut [0])).await.unwrap_or(Ok(0)).map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn port_that_resets_connections_is_retried() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut accepted = 0;
        let proxy = async {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                accepted += 1;
                if accepted < 3 {
                    stream.set_zero_linger().unwrap();
                }
            }
        };

        tokio::select! {
            reachable = connect(address) => assert_eq!(reachable, Some(address)),
            () = proxy => {}
        }
        assert_eq!(accepted, 3);
    }
}
