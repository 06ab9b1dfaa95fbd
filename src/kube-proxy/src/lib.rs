//! The service proxy: every Service's addresses answer, and a connection reaches a ready endpoint.
//!
//! Three ideas, a file each: [`rules`] says, as a pure function, what each address of a Service leads to;
//! `table` keeps Services and EndpointSlices as the API server tells of them; `listener` accepts at one address,
//! chooses an endpoint for each connection, and hands the connection to the runtime or splices it. A connection
//! that arrives while no endpoint is ready but one is starting is held until it is (the activator's half of
//! `kube-proxy`), within [`Config::hold`].
//!
//! For Services of type LoadBalancer a cloud has balancers; here nodes that are chosen for it answer at the Service's own ports,
//! and say at which they cannot (`refusals`).

mod affinity;
mod forward;
mod listener;
mod refusals;
pub mod rules;
mod sources;
mod table;

use std::{
    collections::{HashMap, HashSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use apimachinery::load_balancer::Offer;
use component_base::Tasks;
use futures::{Stream, StreamExt, stream};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::{
    Api, Client,
    runtime::{WatchStreamExt, watcher},
};
use runtime_ipc::handoff::HandoffClient;
use tokio::{sync::watch, time::MissedTickBehavior};
use tokio_util::sync::CancellationToken;

pub use crate::forward::{Forwarded, Mesh};
use crate::{
    forward::Forwarder,
    listener::Listeners,
    refusals::Refusals,
    table::{Change, Table},
};

/// A listener that could not bind is tried again; only a failure waits for this.
const BIND_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// What the proxy of one node needs to know.
#[derive(Clone)]
pub struct Config {
    /// How it sees Services and EndpointSlices.
    pub client: Client,
    /// This node's name; endpoints here are local.
    pub node_name: String,
    /// Where node ports are served, and load balancers.
    pub node_ip: IpAddr,
    /// At which ports the node can answer as a load balancer: as its caller knows, and then as it is found out.
    pub offer: watch::Sender<Offer>,
    /// The runtime's hand-off socket; without one every connection is spliced.
    pub handoff_socket: Option<PathBuf>,
    /// The way to endpoints of other machines.
    pub mesh: Arc<dyn Mesh>,
    /// How long a connection waits for a first ready endpoint.
    pub hold: Duration,
}

/// Runs the proxy until `tasks` stops.
pub async fn run(config: Config, tasks: &Tasks) {
    let services = api_client::watcher(Api::<Service>::all(config.client.clone()), watcher::Config::default())
        .default_backoff()
        .map(|event| event.map(Change::Service));
    let slices = api_client::watcher(Api::<EndpointSlice>::all(config.client.clone()), watcher::Config::default())
        .default_backoff()
        .map(|event| event.map(Change::Slice));
    let changes = stream::select(services.boxed(), slices.boxed());
    tasks.spawn_graceful("kube-proxy", follow(Proxy::new(config), changes, tasks.stopping()));
}

/// Follows Services and EndpointSlices, and brings the listeners in line with each change.
async fn follow(
    mut proxy: Proxy,
    mut changes: impl Stream<Item = watcher::Result<Change>> + Unpin,
    stop: CancellationToken,
) {
    let mut retry = tokio::time::interval(BIND_AGAIN_AFTER);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let change = tokio::select! {
            () = stop.cancelled() => break,
            _ = retry.tick(), if proxy.is_refused => None,
            change = changes.next() => match change {
                Some(Ok(change)) => Some(change),
                Some(Err(error)) => {
                    tracing::warn!(%error, "watch of services or endpoint slices failed; it is resumed");
                    continue;
                }
                None => break,
            },
        };
        match change {
            Some(change) => proxy.apply(change).await,
            None => proxy.listeners.retry(),
        }
        proxy.review();
    }

    proxy.listeners.close();
}

/// What is served, and where.
struct Proxy {
    node_name: String,
    node_ip: IpAddr,
    table: Table,
    listeners: Listeners,
    /// The addresses of each Service.
    served: HashMap<String, HashSet<(rules::Protocol, SocketAddr)>>,
    refusals: Refusals,
    /// Something could not be bound.
    is_refused: bool,
}

impl Proxy {
    fn new(config: Config) -> Self {
        let handoff = config.handoff_socket.map(HandoffClient::new);
        Self {
            node_name: config.node_name,
            node_ip: config.node_ip,
            table: Table::default(),
            listeners: Listeners::new(Forwarder::new(handoff, Some(config.mesh)), config.hold),
            served: HashMap::new(),
            refusals: Refusals::new(config.node_ip, config.offer),
            is_refused: false,
        }
    }

    async fn apply(&mut self, change: Change) {
        for name in self.table.apply(change) {
            let rules = self.rules(&name);
            let now: HashSet<_> = rules.iter().map(|rule| (rule.protocol, rule.address)).collect();
            for gone in self.served.remove(&name).unwrap_or_default().difference(&now) {
                self.release(gone).await;
            }
            rules.into_iter().for_each(|rule| self.listeners.set(rule));
            if !now.is_empty() {
                self.served.insert(name, now);
            }
        }
    }

    fn rules(&self, service: &str) -> Vec<rules::Rule> {
        self.table.rules(service, &self.node_name, self.node_ip)
    }

    /// A Service no longer has this address. The node's own may be another's by now, and after a relist that was heard first.
    async fn release(&mut self, address: &(rules::Protocol, SocketAddr)) {
        let others = (address.1.ip() == self.node_ip).then_some(&self.served).into_iter().flatten();
        let mut heirs =
            others.filter(|(_, addresses)| addresses.contains(address)).flat_map(|(name, _)| self.rules(name));
        match heirs.find(|rule| (rule.protocol, rule.address) == *address) {
            Some(rule) => self.listeners.set(rule),
            None => self.listeners.remove(address).await,
        }
    }

    /// Sees what could not be bound.
    fn review(&mut self) {
        self.is_refused = self.listeners.any_refused();
        if self.is_refused || !self.refusals.is_empty() {
            self.refusals.review(&self.listeners, &self.table);
            self.is_refused |= !self.refusals.is_empty();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use apimachinery::load_balancer::CONDITION;
    use kube::runtime::watcher::Event;
    use serde_json::{from_value, json};

    use super::*;

    const NODE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn proxy() -> (Proxy, watch::Receiver<Offer>) {
        let offer = watch::Sender::new(Offer { first_port: 1, refused: Default::default() });
        let told = offer.subscribe();

        let proxy = Proxy {
            node_name: "node".to_owned(),
            node_ip: NODE,
            table: Table::default(),
            listeners: Listeners::new(Forwarder::new(None, None), Duration::from_secs(60)),
            served: HashMap::new(),
            refusals: Refusals::new(NODE, offer),
            is_refused: false,
        };
        (proxy, told)
    }

    /// A Service for which this node answers, or is to answer.
    fn balanced(name: &str, port: u16, is_given: bool) -> Service {
        let condition = json!({"type": CONDITION, "status": "True", "reason": "Ensured", "message": "",
                               "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let ports = json!([{"port": port, "protocol": "TCP"}]);
        let ingress = if is_given { json!([{"ip": NODE, "ipMode": "Proxy", "ports": ports}]) } else { json!([]) };
        from_value(json!({
            "metadata": {"namespace": "default", "name": name},
            "spec": {"type": "LoadBalancer", "ports": [{"port": port}]},
            "status": {"conditions": [condition], "loadBalancer": {"ingress": ingress}},
        }))
        .expect("a Service")
    }

    #[tokio::test]
    async fn a_port_that_another_program_has_is_refused_until_it_is_free() {
        let (mut proxy, told) = proxy();
        let holder = TcpListener::bind((NODE, 0)).expect("a free port");
        let port = holder.local_addr().expect("bound").port();
        for is_given in [true, false] {
            proxy.apply(Change::Service(Event::Apply(balanced("web", port, is_given)))).await;
            proxy.review();
            assert_eq!(told.borrow().refusal("TCP", port).as_deref(), Some("address in use"), "{is_given}");
            assert!(proxy.is_refused, "it is tried again");
        }

        drop(holder);
        proxy.review();
        assert_eq!(told.borrow().refusal("TCP", port), None);
        assert!(!proxy.is_refused);
    }

    #[tokio::test]
    async fn a_port_is_tried_again_however_often_other_things_change() {
        let (mut proxy, _told) = proxy();
        let holder = TcpListener::bind((NODE, 0)).expect("a free port");
        let port = holder.local_addr().expect("bound").port();
        proxy.apply(Change::Service(Event::Apply(balanced("web", port, true)))).await;
        proxy.review();
        drop(holder);

        let restless = stream::repeat(()).then(|()| async {
            tokio::time::sleep(BIND_AGAIN_AFTER / 10).await;
            Ok(Change::Slice(Event::Apply(EndpointSlice::default())))
        });
        tokio::spawn(follow(proxy, restless.boxed(), CancellationToken::new()));
        let served = async { while tokio::net::TcpStream::connect((NODE, port)).await.is_err() {} };
        tokio::time::timeout(Duration::from_secs(60), served).await.expect("it is served");
    }

    #[tokio::test]
    async fn an_address_goes_over_to_the_next_service_whatever_is_heard_first() {
        let (mut proxy, _told) = proxy();
        let free = TcpListener::bind((NODE, 0)).and_then(|listener| listener.local_addr()).expect("a free port");
        proxy.apply(Change::Service(Event::Apply(balanced("first", free.port(), true)))).await;
        let second = balanced("second", free.port(), true);
        for event in [Event::Init, Event::InitApply(second.clone()), Event::InitDone] {
            proxy.apply(Change::Service(event)).await;
        }
        assert!(proxy.listeners.serves(&(rules::Protocol::Tcp, free)));
        proxy.apply(Change::Service(Event::Delete(second))).await;
        assert!(TcpListener::bind(free).is_ok(), "it is free as soon as nobody has it");
    }
}
