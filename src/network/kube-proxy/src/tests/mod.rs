//! Tests of the whole proxy with real sockets, and fixtures that the model's tests share.

mod activation;
pub mod deltas;
pub mod generators;
mod kernel;
mod lab;
pub mod objects;
mod userspace;

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use apimachinery::load_balancer::Offer;
use cluster_network::{Backend, ClusterNetwork, DualStack, Problem, Problems};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
};

use crate::{
    Config,
    proxy::{Proxy, WatchEvent},
};

/// The limit for anything that is expected to happen.
const TIMEOUT: Duration = Duration::from_secs(30);

fn config(node_ip: &str, pods: DualStack, services: DualStack) -> Config {
    Config {
        metrics: Default::default(),
        node_name: objects::NODE.to_owned(),
        node_ip: node_ip.parse().expect("an IP"),
        network: ClusterNetwork { pods, services, backend: Backend::Auto },
        external_ips: Vec::new(),
        exposed_ports: watch::Sender::default(),
        has_input_rules: watch::channel(false).1,
        node_local: Vec::new(),
        offer: watch::Sender::new(Offer { first_port: 1, refused: BTreeMap::new() }),
        problems: Problems::default(),
        has_policies: watch::channel(false).1,
        runtime_socket: None,
        mesh: None,
        outages: node_peers::Peers::default().outages(),
        hold_timeout: TIMEOUT,
        traffic: service_traffic::Registry::new().0,
    }
}

fn problems(config: &Config) -> Vec<Problem> {
    config.problems.subscribe().borrow().values().cloned().collect()
}

fn address(text: &str) -> SocketAddr {
    text.parse().expect("a socket address")
}

/// Returns a proxy whose first lists are complete, and which has not synced yet.
fn listed_proxy(config: &Config) -> Proxy {
    let mut proxy = Proxy::new(config);
    proxy.apply(WatchEvent::Service(deltas::empty_list()));
    proxy.apply(WatchEvent::Slice(deltas::empty_list()));
    proxy.apply(WatchEvent::Node(deltas::empty_list()));
    proxy
}

impl Proxy {
    async fn set_service(&mut self, service: Service) {
        self.apply(WatchEvent::Service(deltas::service_applied(service)));
        self.sync().await;
    }

    async fn delete_service(&mut self, service: Service) {
        self.apply(WatchEvent::Service(deltas::service_deleted(service)));
        self.sync().await;
    }

    async fn set_slice(&mut self, slice: EndpointSlice) {
        self.apply(WatchEvent::Slice(deltas::slice_applied(slice)));
        self.sync().await;
    }

    /// Runs the reconcile loop without further events.
    fn run_in_background(self) {
        tokio::spawn(self.run(futures::stream::pending()));
    }
}

/// Retries `attempt` until it returns true.
async fn eventually(mut attempt: impl AsyncFnMut() -> bool) {
    let retry = async {
        while !attempt().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, retry).await.expect("the condition is met");
}

async fn http_get(mut stream: TcpStream) -> String {
    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n").await.expect("send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("read the response");
    response
}
