//! The pure translation of a [`Snapshot`] into virtual hosts, statuses and warnings.
//!
//! 1. Ingresses, Gateways and routes are each validated on their own, and routes are attached to listeners.
//! 2. [`claims`] grants ports and hosts, oldest claim first. A Gateway that they do not suffice for gets a
//!    [Service](gateway_service).
//! 3. Each object adds its routes and certificates to the [`table`] for the hosts that it was granted. A restricted
//!    route that is not served is added too, and denies its requests. Steps 2 and 3 are repeated for each
//!    [static address](static_addresses) of Gateways.
//! 4. Statuses are computed, and become writes where they differ from the stored ones.

pub mod acme;
mod actions;
mod addresses;
mod attachment;
mod backend_tls;
mod backends;
mod claims;
mod classes;
mod conditions;
mod dependencies;
mod dropped_parents;
mod fallback;
mod gateway;
mod gateway_hosts;
mod gateway_service;
mod gateway_status;
mod gateway_tls;
mod hosts;
mod ingress;
mod ingress_classes;
mod ingress_hosts;
mod isolated_backends;
mod listener;
mod listener_set;
mod listener_status;
mod matches;
mod port;
pub mod proxy_service;
mod references;
mod replaced_proxy;
mod restricted_paths;
mod route;
mod source;
mod static_addresses;
mod table;
#[cfg(test)]
mod tests;
mod traefik;
mod traffic;
mod unserved;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{Host, VirtualHost};
use jiff::Timestamp;

use self::{
    claims::Claims,
    references::References,
    static_addresses::Scopes,
    table::{Key, Table},
};
pub use self::{
    dependencies::{Dependencies, Dependency, Dependent},
    ingress::PORTS as INGRESS_PORTS,
    references::extract_certificates,
    source::Source,
    static_addresses::requested as requested_addresses,
    unserved::selects_traefik,
};
use crate::{
    acme::Subject,
    claim_order::ClaimOrder,
    snapshot::{PodSelector, Referenced, Snapshot},
    writes::Write,
};

/// The reason of the Event for requests that are rejected because a restriction cannot be enforced.
const UNSUPPORTED_RESTRICTION: &str = "UnsupportedRestriction";

/// The desired state for one snapshot.
#[derive(Default)]
pub struct Translation {
    /// Sorted by Gateway, port and host, and followed by those of static addresses. Each fits in a Secret.
    pub virtual_hosts: Vec<VirtualHost>,
    /// The order to store, and to pass to the next translation.
    pub claim_order: ClaimOrder,
    /// Changes to classes, statuses and Services.
    pub writes: Vec<Write>,
    pub warnings: BTreeSet<Warning>,
    /// The Secrets and ConfigMaps that were looked up. The translation is valid only if the snapshot covered them all.
    pub referenced: Referenced,
    /// The backend Pods that a NetworkPolicy could isolate. Only warnings depend on whether the snapshot covered them.
    pub pod_selectors: BTreeSet<PodSelector>,
    /// The hosts that need an automatic certificate, each with an object that requests it.
    pub certificate_requests: BTreeMap<Subject, Arc<Source>>,
    /// The hosts that need a certificate from the local CA.
    pub local_certificate_requests: BTreeSet<Host>,
    pub dependencies: Dependencies,
    /// The Ingresses with the oldest granted claims on ports 80 and 443. They decide the ports' protocols, and cause all that exists
    /// once for any number of Ingresses, such as the virtual host of the default certificate.
    ///
    /// `None` if a port has no such claim, or if a Gateway has a static address, whose virtual hosts depend on all others.
    pub port_holders: Option<BTreeSet<ObjectKey>>,
}

/// A Warning Event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    pub source: Arc<Source>,
    pub reason: &'static str,
    pub message: String,
}

/// The reason and message of a negative condition or a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    reason: &'static str,
    message: String,
}

impl Problem {
    fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    fn unsupported(message: impl ToString) -> Self {
        Self::new("UnsupportedValue", message.to_string())
    }

    fn restriction(cause: &str) -> Self {
        Self::new(UNSUPPORTED_RESTRICTION, format!("requests are rejected, because {cause}"))
    }
}

impl Translation {
    fn warn(&mut self, source: &Arc<Source>, Problem { reason, message }: Problem) {
        self.warnings.insert(Warning { source: source.clone(), reason, message });
    }
}

/// Translates all objects. Unless `enabled`, no object belongs to the controller, which withdraws what it has written.
/// `now` only becomes the `lastTransitionTime` of conditions that change.
pub fn translate(snapshot: &Snapshot, claim_order: &ClaimOrder, enabled: bool, now: Timestamp) -> Translation {
    let mut output = Translation::default();
    let references = References::new(snapshot);
    let ingress_classes = ingress_classes::compile(snapshot, enabled, &mut output);
    let gateway_classes = classes::gateway_classes(snapshot, enabled, now, &mut output);

    let mut table = Table::default();
    let ingresses = ingress::compile_all(snapshot, &ingress_classes, &references, &mut table, &mut output);
    let gateways = gateway::compile_all(snapshot, &gateway_classes, &references, now, &mut output);
    let routes = route::compile_every_kind(snapshot, &gateways, &references, now, &mut output);

    let requests = ingresses.iter().flat_map(ingress::Ingress::claims);
    let requests = requests.chain(gateways.values().flat_map(gateway::Gateway::claims));
    let mut requests: Vec<_> = requests.chain(routes.iter().flat_map(route::Route::claims)).collect();
    output.claim_order = claims::sort_by_seniority(&mut requests, claim_order);
    let mut claims = Claims::resolve(&requests, &output.claim_order);
    claims.own_addresses = gateway::own_addresses(&gateways, &claims, snapshot, &mut output);

    let publish = |claims: &Claims<'_>, output: &mut Translation| {
        let mut table = table.clone();
        let mut ingress_ports = Vec::new();
        if claims.is_shared() {
            ingress_ports = ingress_hosts::add_all(&ingresses, claims, &references, &mut table, output);
        }
        let usage = gateway_hosts::add_all(&gateways, &routes, claims, &references, &mut table, output);
        for (port, host) in claims.held() {
            table.reserve(Key { gateway: None, port, host: host.clone() });
        }
        dropped_parents::add_all(&routes, claims, &mut table);
        traefik::deny_ingress_routes(snapshot, &ingress_classes, claims, &mut table, output);
        table.finish(claims, output);
        if claims.is_shared() {
            ingress::solver::add_all(&ingresses, claims, &mut ingress_ports, output);
        }
        acme::add_challenges(snapshot, claims, output);
        (ingress_ports, usage)
    };

    let (ingress_ports, usage) = publish(&claims, &mut output);
    let mut scopes = Scopes { nodes: (&claims, &usage), addresses: Vec::new() };
    for address in static_addresses::all(&gateways, snapshot) {
        let claims = Claims::at(address, &claims, &requests, &output.claim_order);
        let (_, usage) = static_addresses::publish_at(address, &mut output, |output| publish(&claims, output));
        scopes.addresses.push((claims, usage));
    }

    if scopes.addresses.is_empty() {
        let holders = INGRESS_PORTS.into_iter().map(|(port, _)| claims.oldest_ingress(&requests, port));
        output.port_holders = holders.collect();
    }

    for (ingress, ports) in ingresses.iter().zip(&ingress_ports) {
        ingress.update_status(snapshot, ports, &mut output);
    }
    let own_addresses = gateway_service::reconcile(&gateways, &claims, snapshot, &mut output);
    for (key, gateway) in &gateways {
        let (claims, usage) = scopes.of(gateway);
        let context = listener_status::Context { gateway, snapshot, claims, usage, now };
        output.writes.extend(gateway_status::update(&context, own_addresses.get(key)));
    }
    output.writes.extend(routes.iter().filter_map(|route| route.update_status(&scopes, now)));

    proxy_service::reconcile(snapshot, enabled, &mut output);
    if enabled {
        unserved::report_all(snapshot, &ingress_classes, &mut output);
        let sources = ingresses.iter().map(|ingress| &ingress.owner.source);
        isolated_backends::report_all(snapshot, sources.chain(routes.iter().map(|route| &route.source)), &mut output);
    }

    let listener_hosts = gateways.values().flat_map(|gateway| &gateway.listeners).map(|listener| &listener.host);
    for host in listener_hosts.chain(routes.iter().flat_map(|route| &route.hosts)) {
        references.record(Dependency::Host(host.clone()));
    }
    for (dependent, dependency) in references.take_dependencies() {
        output.depend_on(dependent, dependency);
    }
    output
}
