//! The pure translation of a [`Snapshot`] into virtual hosts, statuses and warnings.
//!
//! 1. Ingresses, Gateways and routes are each validated on their own, and routes are attached to listeners.
//! 2. [`claims`] grants ports and hosts, oldest claim first.
//! 3. Each object adds its routes and certificates to the [`table`] for the hosts that it was granted.
//! 4. Statuses are computed, and become writes where they differ from the stored ones.

mod actions;
mod addresses;
mod attachment;
mod claims;
mod classes;
mod conditions;
mod gateway;
mod gateway_status;
mod hosts;
mod ingress;
mod ingress_hosts;
mod listener;
mod matches;
mod references;
mod restricted_paths;
mod route;
mod source;
mod table;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use ingress_config::VirtualHost;
use jiff::Timestamp;

use self::{claims::Claims, references::References, source::Source, table::Table};
use crate::{
    claim_order::ClaimOrder,
    snapshot::{Key, Snapshot},
    writes::Write,
};

/// The reason of the Event for requests that are rejected because a restriction cannot be enforced.
const UNSUPPORTED_RESTRICTION: &str = "UnsupportedRestriction";

/// The desired state for one snapshot.
#[derive(Default)]
pub struct Translation {
    /// Sorted by port and host. Each fits in a Secret.
    pub virtual_hosts: Vec<VirtualHost>,
    /// The order to store, and to pass to the next translation.
    pub claim_order: ClaimOrder,
    /// Changes to classes and statuses.
    pub writes: Vec<Write>,
    pub warnings: BTreeSet<Warning>,
    /// The TLS Secrets that were looked up. The translation is valid only if the snapshot covered them all.
    pub secrets: BTreeSet<Key>,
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
struct Problem {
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
    let ingress_classes = classes::ingress_classes(snapshot, enabled, &mut output);
    let gateway_classes = classes::gateway_classes(snapshot, enabled, now, &mut output);

    let ingresses = ingress::compile_all(snapshot, &ingress_classes, &references, &mut output);
    let gateways = gateway::compile_all(snapshot, &gateway_classes, &references, now, &mut output);
    let mut routes = route::compile_all(&snapshot.http_routes, &gateways, &references, &mut output);
    routes.extend(route::compile_all(&snapshot.grpc_routes, &gateways, &references, &mut output));

    let requests = ingresses.iter().flat_map(ingress::Ingress::claims);
    let requests = requests.chain(gateways.values().flat_map(gateway::Gateway::claims));
    let mut requests: Vec<_> = requests.chain(routes.iter().flat_map(route::Route::claims)).collect();
    output.claim_order = claims::sort_by_seniority(&mut requests, claim_order);
    let claims = Claims::resolve(requests, &output.claim_order);

    let mut table = Table::default();
    let ingress_ports = ingress_hosts::add_all(&ingresses, &claims, &mut table, &mut output);
    let attached_routes = attachment::add_all(&gateways, &routes, &claims, &mut table, &mut output);
    let invalid_listeners = gateways.values().flat_map(|gateway| gateway.unclaimed_hosts(&claims));
    table.finish(claims.held().chain(invalid_listeners), &mut output);

    for (ingress, ports) in ingresses.iter().zip(&ingress_ports) {
        ingress.update_status(snapshot, ports, &mut output);
    }
    for gateway in gateways.values() {
        output.writes.extend(gateway_status::update(gateway, snapshot, &claims, &attached_routes, now));
    }
    output.writes.extend(routes.iter().filter_map(|route| route.update_status(&claims, now)));

    output.secrets = references.into_secrets();
    output
}
