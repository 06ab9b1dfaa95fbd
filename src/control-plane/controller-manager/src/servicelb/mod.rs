//! The `service-lb` controller. Implements Services of type LoadBalancer on the cluster's own nodes.
//!
//! Instead of creating a cloud load balancer, it writes node IPs to the Service's status, and the service proxies on
//! those nodes then listen on the Service's ports. Only nodes that advertise support ([`apimachinery::load_balancer`])
//! are used. If there are none, Services are left for another controller, as is a Service whose status another controller
//! writes. The virtual IP precedes the node IPs.
//!
//! Services compete for node ports, so any change reconciles all of them together. No
//! `service.kubernetes.io/load-balancer-cleanup` finalizer is added: there are no external resources to clean up, so
//! deleting a Service never waits for this controller.

mod contention;
pub mod plan;
mod restrictions;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use parking_lot::Mutex;

use self::{contention::Contention, plan::CandidateNode};
use crate::{
    endpointslice::{BY_SERVICE, index_by_service, service_of},
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, is_not_found, spawn_workers,
    },
};

const NAME: &str = "service-controller";
/// Index of the Services that this controller handles or has handled.
const RELEVANT: &str = "balanced";
/// Index of Services by node port.
const BY_NODE_PORT: &str = "node-port";

struct Controller {
    services: CachedApi<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    recorder: Recorder,
    context: Context,
    virtual_ip: Option<SocketAddr>,
    contention: Mutex<Contention>,
}

/// Starts the load balancer controller.
pub fn start(context: &Context, virtual_ip: Option<SocketAddr>) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let services = context.informers.of::<Service>();
    let nodes = context.informers.of::<Node>();
    let slices = context.informers.of::<EndpointSlice>();
    services.add_index(RELEVANT, |service| plan::is_relevant(service).then(String::new).into_iter().collect());
    services.add_index(BY_NODE_PORT, plan::node_ports);
    index_by_service(&slices);

    let queue = Queue::new(context.clock.clone());
    register_handlers(&services, &nodes, &slices, &queue);
    let services = CachedApi::new(client, services, context.clock.clone());
    let controller = Arc::new(Controller {
        services,
        nodes,
        slices,
        recorder,
        context: context.clone(),
        virtual_ip,
        contention: Mutex::default(),
    });
    spawn_workers(context, NAME, 1, &queue, move |()| {
        let controller = controller.clone();
        async move { controller.sync().await }
    });
}

/// Triggers a reconcile on every change that can affect which nodes serve a Service.
fn register_handlers(
    services: &Informer<Service>,
    nodes: &Informer<Node>,
    slices: &Informer<EndpointSlice>,
    queue: &Queue<()>,
) {
    let handler_queue = queue.clone();
    services.on_change(move |Change { old, new }| {
        if old.iter().chain(new).any(|service| plan::is_relevant(service) || !plan::node_ports(service).is_empty()) {
            handler_queue.add(());
        }
    });

    let handler_queue = queue.clone();
    nodes.on_change(move |Change { old, new }| {
        if old.as_deref().and_then(CandidateNode::of) != new.as_deref().and_then(CandidateNode::of) {
            handler_queue.add(());
        }
    });

    let handler_queue = queue.clone();
    let services = services.clone();
    slices.on_change(move |change| {
        let service = service_of(change.object()).and_then(|key| services.get(&key));
        if service.is_some_and(|service| plan::is_local(&service)) {
            handler_queue.add(());
        }
    });
}

impl Controller {
    async fn sync(&self) -> Result<Outcome, SyncError> {
        let hosts: Vec<CandidateNode> = self.nodes.list().iter().filter_map(|node| CandidateNode::of(node)).collect();
        let services = self.services.cache();
        let has_node_port =
            |port: &str| services.by_index(BY_NODE_PORT, port).first().map(|service| Key::of(&**service));

        let relevant = services.by_index(RELEVANT, "");
        let (contested, uncontested): (Vec<_>, Vec<_>) = {
            let mut contention = self.contention.lock();
            contention.observe(&relevant);
            relevant.into_iter().partition(|service| contention.is_contested(service))
        };
        let mut planned =
            plan::plan(uncontested, &hosts, self.virtual_ip, has_node_port, |key| self.nodes_with_endpoints(key));
        planned.extend(contested.into_iter().map(|service| (service, None)));

        let mut failure = None;
        for (service, assignment) in planned {
            let Some(patch) = plan::patch(&service, assignment.as_ref(), self.virtual_ip, self.context.now()) else {
                continue;
            };
            match self.services.patch_status(&Key::of(&*service), &patch).await {
                Ok(_) => {
                    for (severity, reason, message) in plan::events(&service, assignment.as_ref()) {
                        self.recorder.event(&*service, severity, reason, message);
                    }
                }
                Err(error) if is_not_found(&error) => {}
                // Continue with the remaining Services and retry afterwards.
                Err(error) => failure = Some(error),
            }
        }

        failure.map_or(Ok(Outcome::Done), |error| Err(error.into()))
    }

    /// Returns the nodes on which a Service has a serving endpoint.
    fn nodes_with_endpoints(&self, service: &Key) -> BTreeSet<String> {
        let slices = self.slices.by_index(BY_SERVICE, &service.to_string());
        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        endpoints
            .filter(|endpoint| plan::is_serving(endpoint))
            .filter_map(|endpoint| endpoint.node_name.clone())
            .collect()
    }
}
