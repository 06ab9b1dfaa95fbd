//! Reports the ports that the proxy failed to bind, as [`Problem`]s and in the node's load balancer [`Offer`].
//!
//! When a port is missing from the offer, the `servicelb` controller removes this node from the Service's status, and the
//! frontend disappears. The port is therefore probed here, until it is free or no LoadBalancer Service has it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::IpAddr,
};

use apimachinery::load_balancer::{Offer, port_name};
use cluster_network::{HOST_PORT_CONFLICT, Problem, ProblemKind, Problems};
use component_helpers::messages;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use tokio::sync::watch;

use crate::{
    Config,
    listeners::{Listeners, bind},
    model::{FrontendKey, FrontendKind, Model},
};

pub struct HostPorts {
    node_name: String,
    node_ip: IpAddr,
    problems: Problems,
    reported: BTreeSet<FrontendKey>,
    offer: watch::Sender<Offer>,
    /// The ports that the offer excluded from the start.
    always_refused: BTreeMap<String, String>,
    /// The addresses of LoadBalancer Services on the node's IP that cannot be bound.
    unavailable: BTreeSet<FrontendKey>,
}

impl HostPorts {
    pub fn new(config: &Config) -> Self {
        Self {
            node_name: config.node_name.clone(),
            node_ip: config.node_ip,
            problems: config.problems.clone(),
            reported: BTreeSet::new(),
            always_refused: config.offer.borrow().refused.clone(),
            offer: config.offer.clone(),
            unavailable: BTreeSet::new(),
        }
    }

    /// Whether a port has to be probed again.
    pub fn needs_retry(&self) -> bool {
        !self.unavailable.is_empty()
    }

    /// Publishes the current failures. If `shares_host`, another agent of the cluster competes for the same addresses, and either
    /// one can serve them.
    pub fn report(&mut self, listeners: &Listeners, model: &Model, shares_host: bool) {
        let mut problems = BTreeMap::new();
        for (frontend, failure) in listeners.failures() {
            if frontend.key.address.ip() == self.node_ip {
                self.unavailable.insert(frontend.key);
            }

            let is_expected = match failure.error.kind() {
                ErrorKind::AddrInUse => shares_host && !failure.is_wildcard_in_use,
                // Usually just one node has such an IP.
                ErrorKind::AddrNotAvailable => {
                    matches!(frontend.kind, FrontendKind::ExternalIp | FrontendKind::LoadBalancerIp)
                }
                _ => false,
            };
            if !is_expected {
                problems.insert(frontend.key, self.problem(frontend.key, &failure.error, frontend.service_reference()));
            }
        }

        let mut refused = BTreeMap::new();
        for key in std::mem::take(&mut self.unavailable) {
            let Some(service) = model.load_balancer_with_port(key.protocol, key.address.port()) else { continue };
            let Some(Err(error)) = (!listeners.is_bound(key)).then(|| bind(key)) else { continue };

            self.unavailable.insert(key);
            refused.insert(port_name(key.protocol.as_str(), key.address.port()), error.kind().to_string());
            problems.entry(key).or_insert_with(|| self.problem(key, &error, service.object_ref(&())));
        }

        self.publish_offer(refused);
        self.publish_problems(problems);
    }

    fn problem(&self, key: FrontendKey, error: &io::Error, service: ObjectReference) -> Problem {
        let name = [&service.namespace, &service.name].map(|part| part.as_deref().unwrap_or_default()).join("/");
        let failure = format!("failed to listen on {key} for {} {}", messages::service_on_node(&name), self.node_name);

        let (kind, reason, message) = if error.kind() == ErrorKind::AddrInUse {
            let cause = "a process on the host uses the port and receives the Service's traffic";
            let fix = "stop it, bind it to another address, or change the Service's port";
            (ProblemKind::HostPortConflict, HOST_PORT_CONFLICT, format!("{failure}: {cause}; {fix}"))
        } else {
            (ProblemKind::NetworkDegraded, "ServiceListenFailed", format!("{failure}: {error}"))
        };
        // The resource version would make every update of the Service a new problem.
        Problem { kind, reason, message, object: Some(ObjectReference { resource_version: None, ..service }) }
    }

    fn publish_offer(&self, mut refused: BTreeMap<String, String>) {
        refused.extend(self.always_refused.clone());
        self.offer.send_if_modified(|offer| std::mem::replace(&mut offer.refused, refused) != offer.refused);
    }

    fn publish_problems(&mut self, problems: BTreeMap<FrontendKey, Problem>) {
        let name = |key: &FrontendKey| format!("kube-proxy/{key}");
        for key in self.reported.iter().filter(|key| !problems.contains_key(key)) {
            self.problems.clear(&name(key));
        }

        self.reported = problems.keys().copied().collect();
        problems.into_iter().for_each(|(key, problem)| self.problems.set(name(&key), problem));
    }
}
