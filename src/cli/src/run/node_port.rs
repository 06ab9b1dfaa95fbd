//! Finds an address at which this host reaches a NodePort Service.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::Pod;
use tokio::{net::TcpStream, time::timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of nodes that are tried.
const NODES_MAX: usize = 8;

/// Connects to `port` on the nodes of `pods`, and returns the first address that accepts.
pub async fn find_reachable(pods: &[Arc<Pod>], port: u16) -> Option<SocketAddr> {
    let ips: BTreeSet<IpAddr> =
        pods.iter().filter_map(|pod| pod.status.as_ref()?.host_ip.as_ref()?.parse().ok()).collect();
    let attempts: FuturesUnordered<_> = ips.into_iter().take(NODES_MAX).map(|ip| connect((ip, port).into())).collect();
    let mut reachable = attempts.filter_map(std::future::ready);
    timeout(CONNECT_TIMEOUT, reachable.next()).map(Result::ok).await.flatten()
}

/// Retries while the connection is refused, because no API object reports when a node starts listening.
async fn connect(address: SocketAddr) -> Option<SocketAddr> {
    loop {
        match TcpStream::connect(address).await {
            Ok(_) => return Some(address),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => return None,
        }
    }
}
