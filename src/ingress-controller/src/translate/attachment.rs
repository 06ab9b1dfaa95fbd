//! Attaches routes to listeners, and merges them into virtual hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ingress_config::Host;

use super::{
    Problem, Translation,
    claims::{Claim, Claims, RouteClaim},
    gateway::{Gateway, Gateways},
    hosts,
    listener::Listener,
    references::References,
    route::Route,
    source::Source,
    table::{Origin, Table},
};
use crate::{
    api::{GROUP, route::ParentRef},
    snapshot::Key,
};

/// The accepted routes, by Gateway and listener name.
pub type AttachedRoutes<'a> = BTreeMap<(&'a Key, &'a str), BTreeSet<&'a Source>>;

/// A route's reference to one of this controller's Gateways.
pub struct Parent<'a> {
    pub reference: &'a ParentRef,
    gateway: &'a Gateway<'a>,
    /// Never an empty list.
    attachments: Result<Vec<Attachment<'a>>, Problem>,
}

struct Attachment<'a> {
    listener: &'a Listener<'a>,
    /// The intersection of the hostnames, without those that select a more specific listener.
    hosts: BTreeSet<Host>,
}

/// Resolves a route's `parentRefs`. Those to a missing or foreign parent are omitted, and get no status.
pub fn parents<'a>(
    route: &Arc<Source>,
    parent_refs: &'a [ParentRef],
    hostnames: &[String],
    gateways: &'a Gateways<'a>,
    references: &References<'_>,
) -> Vec<Parent<'a>> {
    let mut route_hosts: Vec<Host> = hostnames.iter().map(|name| hosts::of_gateway(name)).collect();
    if route_hosts.is_empty() {
        route_hosts.push(Host::Any);
    }

    let mut parents = Vec::<Parent<'_>>::new();
    for reference in parent_refs {
        let is_gateway = reference.group.as_deref().is_none_or(|group| group == GROUP)
            && reference.kind.as_deref().is_none_or(|kind| kind == "Gateway");
        let key = Key::new(reference.namespace.as_deref().unwrap_or(route.namespace()), &reference.name);
        if let Some(gateway) = gateways.get(&key).filter(|_| is_gateway)
            && parents.iter().all(|parent| parent.reference != reference)
        {
            let attachments = attach(route, &route_hosts, reference, gateway, references);
            parents.push(Parent { reference, gateway, attachments });
        }
    }
    parents
}

fn attach<'a>(
    route: &Source,
    route_hosts: &[Host],
    reference: &ParentRef,
    gateway: &'a Gateway<'a>,
    references: &References<'_>,
) -> Result<Vec<Attachment<'a>>, Problem> {
    let name = &gateway.owner.source;
    let mut listeners: Vec<&Listener<'_>> = gateway.listeners.iter().collect();

    listeners.retain(|listener| {
        reference.section_name.as_ref().is_none_or(|section| *section == listener.spec.name)
            && reference.port.is_none_or(|port| port == listener.spec.port)
    });
    if listeners.is_empty() {
        return Err(Problem::new("NoMatchingParent", format!("{name} has no listener with this name and port")));
    }

    listeners.retain(|listener| listener.allows(name, route, references));
    if listeners.is_empty() {
        let message =
            format!("the listeners of {name} do not allow {}s of namespace {}", route.kind, route.namespace());
        return Err(Problem::new("NotAllowedByListeners", message));
    }

    let mut attachments = Vec::new();
    for listener in listeners {
        let common: Vec<&Host> =
            route_hosts.iter().filter_map(|host| hosts::intersection(&listener.host, host)).collect();
        if !common.is_empty() {
            let hosts = common.into_iter().filter(|host| gateway.selects(listener, host)).cloned().collect();
            attachments.push(Attachment { listener, hosts });
        }
    }
    if attachments.is_empty() {
        let message = format!("the listeners of {name} match none of the route's hostnames");
        return Err(Problem::new("NoMatchingListenerHostname", message));
    }
    Ok(attachments)
}

impl<'a> Parent<'a> {
    fn hosts(&self) -> impl Iterator<Item = (&'a Listener<'a>, &Host)> {
        let attachments = self.attachments.iter().flatten();
        attachments.flat_map(|attachment| attachment.hosts.iter().map(|host| (attachment.listener, host)))
    }

    /// Claims the hosts of the parent's route. A claim to the listener's own host only orders that listener's routes.
    pub fn claims<'c>(&'c self, route: &'c Route<'_>) -> impl Iterator<Item = Claim<'c>> {
        self.hosts().filter_map(move |(listener, host)| {
            let (port, protocol) = (listener.spec.port, listener.valid_protocol()?);
            let route = Some(RouteClaim {
                source: &route.source,
                is_rejected: route.is_rejected(),
                listener_host: &listener.host,
            });
            Some(Claim { owner: &self.gateway.owner, port, protocol, host, route })
        })
    }

    /// Returns the conflict of a route's host. A conflict of the listener itself is reported on the Gateway instead.
    fn conflict<'c>(&self, listener: &Listener<'_>, host: &Host, claims: &'c Claims<'_>) -> Option<&'c Problem> {
        claims.conflict(&self.gateway.owner, listener.spec.port, host).filter(|_| listener.host != *host)
    }

    /// Returns the reason that the route does not attach, or has lost all of its hosts to older objects.
    pub fn rejection<'c>(&'c self, claims: &'c Claims<'_>) -> Option<&'c Problem> {
        if let Err(problem) = &self.attachments {
            return Some(problem);
        }
        let conflicts: Option<Vec<_>> =
            self.hosts().map(|(listener, host)| self.conflict(listener, host, claims)).collect();
        conflicts?.first().copied()
    }
}

/// Adds the virtual hosts of all listeners. Each has the routes of its own host, then those of less specific hosts on
/// the same listener.
pub fn add_all<'a>(
    gateways: &Gateways<'_>,
    routes: &'a [Route<'_>],
    claims: &Claims<'_>,
    table: &mut Table,
    output: &mut Translation,
) -> AttachedRoutes<'a> {
    let mut attached = AttachedRoutes::new();
    let mut by_listener = BTreeMap::<(&Key, &str), BTreeMap<&Host, BTreeSet<usize>>>::new();
    for (index, route) in routes.iter().enumerate() {
        for parent in route.active_parents().filter(|parent| parent.rejection(claims).is_none()) {
            let gateway = &parent.gateway.owner.source.key;
            for Attachment { listener, .. } in parent.attachments.iter().flatten().filter(|_| !route.is_rejected()) {
                attached.entry((gateway, &listener.spec.name)).or_default().insert(&route.source);
            }

            for (listener, host) in parent.hosts() {
                if let Some(problem) = parent.conflict(listener, host, claims) {
                    output.warn(&route.source, problem.clone());
                } else {
                    by_listener
                        .entry((gateway, &listener.spec.name))
                        .or_default()
                        .entry(host)
                        .or_default()
                        .insert(index);
                }
            }
        }
    }

    for (&key, gateway) in gateways {
        for listener in &gateway.listeners {
            let Some(protocol) = gateway.served_protocol(listener, claims) else { continue };
            let mut by_host = by_listener.remove(&(key, listener.spec.name.as_str())).unwrap_or_default();
            by_host.entry(&listener.host).or_default();

            for &host in by_host.keys() {
                let entry = table.entry(listener.spec.port, protocol, host);
                for certificate in &listener.certificates {
                    entry.add_certificate(&gateway.owner.source, certificate);
                }
                for (distance, pattern) in hosts::covering(host).enumerate() {
                    for route in by_host.get(&pattern).into_iter().flatten().map(|index| &routes[*index]) {
                        let origin =
                            Origin { distance, claim: claims.number(&route.source, listener.spec.port, &pattern) };
                        let is_closed = gateway.is_restricted || route.is_rejected();
                        for candidate in &route.candidates {
                            entry.add_route(origin, &if is_closed { candidate.closed() } else { candidate.clone() });
                        }
                    }
                }
            }
        }
    }
    attached
}
