//! Scaling from zero and connection counts, in both backends.

use std::time::Duration;

use cluster_network::DualStack;
use k8s_openapi::{api::core::v1::Service, apimachinery::pkg::apis::meta::v1::Time};
use kube::runtime::watcher::Event;
use serde_json::{Value, from_value, json};
use service_traffic::{Activation, DRAIN_TIMEOUT, Registry, ServiceName, stats::Load};
use test_support::require_root;
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    sync::{mpsc, watch},
    time::{advance, pause, resume, timeout},
};

use super::{
    TIMEOUT, eventually,
    generators::NODE_IP,
    lab::{Lab, Reply, SILENCE, TARGET_PORT},
    listed_proxy,
    objects::{draining, local, ports, service, slice},
    problems,
};
use crate::proxy::WatchEvent;

const A: &str = "10.32.0.5";
const B: &str = "10.32.0.6";
const CLUSTER_IP: &str = "10.96.0.9:80";
const NODE_PORT: &str = "192.168.10.1:30080";

/// A running proxy with the Service `web`.
struct Fixture {
    lab: Lab,
    spec: Value,
    events: futures::channel::mpsc::UnboundedSender<WatchEvent>,
    demand: mpsc::Receiver<ServiceName>,
}

fn web() -> ServiceName {
    ServiceName { namespace: "default".to_owned(), name: "web".to_owned() }
}

impl Fixture {
    async fn start(mut lab: Lab, cluster_ips: &[&str]) -> Self {
        let (registry, demand) = Registry::new();
        lab.config.traffic = registry;
        let (events, stream) = futures::channel::mpsc::unbounded();
        tokio::spawn(listed_proxy(&lab.config).run(stream));

        let spec = json!({"type": "NodePort", "clusterIPs": cluster_ips, "ports": ports(80, 30080)});
        let fixture = Self { lab, spec, events, demand };
        fixture.set_activation(Activation::Enabled).await;
        fixture
    }

    async fn userspace() -> Self {
        let mut lab = Lab::new();
        let cidr = |text: &str| DualStack { ipv4: text.parse().expect("a CIDR"), ipv6: None };
        lab.config = super::config(NODE_IP, cidr("127.64.0.0/12"), cidr("127.96.0.0/16"));
        Self::start(lab, &["127.96.0.9"]).await
    }

    async fn set_activation(&self, activation: Activation) {
        let conditions = Vec::from_iter(activation.to_condition(Time(Default::default())));
        let status = from_value(json!({"conditions": conditions})).expect("a status");
        let service = Service { status, ..service("web", self.spec.clone()) };
        self.events.unbounded_send(WatchEvent::Service(Event::Apply(service.into()))).expect("the proxy runs");
        self.wait_for(activation).await;
    }

    async fn wait_for(&self, activation: Activation) {
        let traffic = self.lab.config.traffic.service(&web());
        timeout(TIMEOUT, traffic.wait_for(|now| now == activation)).await.expect("the activation takes effect");
    }

    fn set_endpoints(&self, endpoints: &[Value]) {
        let event = Event::Apply(slice("web", TARGET_PORT, endpoints).into());
        self.events.unbounded_send(WatchEvent::Slice(event)).expect("the proxy runs");
    }

    async fn expect_demand(&mut self) {
        assert_eq!(timeout(TIMEOUT, self.demand.recv()).await.expect("a demand signal"), Some(web()));
    }

    /// Must be called during a drain, which makes the result exact.
    async fn connections(&self) -> Load {
        self.lab.config.traffic.measure(&web(), true).await.expect("a measurement").tcp
    }
}

async fn server_name(stream: &mut TcpStream) -> String {
    let mut reply = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut reply)).await.expect("a reply").expect("read");
    reply.split(' ').next().unwrap_or_default().to_owned()
}

async fn is_held(stream: &TcpStream) -> bool {
    timeout(SILENCE, stream.readable()).await.is_err()
}

#[tokio::test]
async fn held_connections_signal_demand_and_skip_terminating_endpoints() {
    require_root!();
    let mut fixture = Fixture::start(Lab::new(), &["10.96.0.9"]).await;
    fixture.set_endpoints(&[draining(local(A))]);

    let mut streams = Vec::new();
    for (client, address) in
        [(&fixture.lab.a, CLUSTER_IP), (&fixture.lab.outside, NODE_PORT), (&fixture.lab.node, "127.0.0.1:30080")]
    {
        streams.push(client.connect(address).await.expect("connect"));
    }
    fixture.expect_demand().await;
    assert!(is_held(&streams[0]).await);

    fixture.set_endpoints(&[draining(local(A)), local(B)]);
    for stream in &mut streams {
        assert_eq!(server_name(stream).await, "b");
    }
}

#[tokio::test]
async fn dropped_syn_signals_demand_and_keeps_its_source() {
    require_root!();
    for (address, server, client) in [(CLUSTER_IP, B, A), ("[fd00:96::9]:80", "fd00:32::6", "fd00:32::5")] {
        let mut lab = Lab::new();
        lab.config.has_policies = watch::channel(true).1;
        let mut fixture = Fixture::start(lab, &["10.96.0.9", "fd00:96::9"]).await;

        assert!(fixture.lab.a.is_dropped(address).await);
        fixture.expect_demand().await;

        fixture.set_endpoints(&[local(server)]);
        assert_eq!(fixture.lab.a.tcp(address).await, Reply::new("b", client));
        assert_eq!(problems(&fixture.lab.config), []);
    }
}

#[tokio::test]
async fn drain_holds_new_connections_and_counts_translated_ones() {
    require_root!();
    let fixture = Fixture::start(Lab::new(), &["10.96.0.9"]).await;
    let _server = fixture.lab.b.enter(|| std::net::TcpListener::bind((B, 9090))).expect("listen");
    let event = Event::Apply(slice("web", 9090, &[local(B)]).into());
    fixture.events.unbounded_send(WatchEvent::Slice(event)).expect("the proxy runs");
    fixture.set_activation(Activation::Disabled).await;
    let open = [fixture.lab.a.connect(CLUSTER_IP).await, fixture.lab.outside.connect(NODE_PORT).await];

    fixture.set_activation(Activation::Draining).await;
    assert_eq!(fixture.connections().await.active, 2);
    open.into_iter().for_each(|stream| crate::relay::reset(stream.expect("connect")));
    eventually(async || fixture.connections().await.active == 0).await;

    fixture.set_endpoints(&[local(B)]);
    let mut held = fixture.lab.a.connect(CLUSTER_IP).await.expect("connect");
    assert!(is_held(&held).await);
    let load = fixture.connections().await;
    assert_eq!(load.active, 1);
    assert_eq!((load.rate_millis * load.window_seconds + 500) / 1000, 3, "{load:?}");

    fixture.set_activation(Activation::Enabled).await;
    assert_eq!(server_name(&mut held).await, "b");
}

#[tokio::test]
async fn userspace_connection_waits_until_a_woken_endpoint_listens() {
    require_root!();
    let mut fixture = Fixture::userspace().await;
    let mut held = fixture.lab.node.connect("127.96.0.9:80").await.expect("connect");
    fixture.expect_demand().await;

    fixture.set_endpoints(&[local("127.64.0.5")]);
    assert!(is_held(&held).await);
    fixture.lab.node.serve("late", &format!("127.64.0.5:{TARGET_PORT}"));
    assert_eq!(server_name(&mut held).await, "late");
}

#[tokio::test]
async fn userspace_drain_counts_held_connections_and_expires() {
    require_root!();
    let fixture = Fixture::userspace().await;
    fixture.lab.node.serve("pod", &format!("127.64.0.5:{TARGET_PORT}"));
    fixture.set_endpoints(&[local("127.64.0.5")]);
    fixture.set_activation(Activation::Draining).await;
    assert_eq!(fixture.connections().await.active, 0);

    let mut held = fixture.lab.node.connect("127.96.0.9:80").await.expect("connect");
    assert!(is_held(&held).await);
    assert_eq!(fixture.connections().await.active, 1);

    pause();
    advance(DRAIN_TIMEOUT + Duration::from_secs(1)).await;
    resume();
    fixture.wait_for(Activation::Enabled).await;
    assert_eq!(server_name(&mut held).await, "pod");
}
