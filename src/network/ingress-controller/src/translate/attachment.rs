//! Attaches routes to listeners.

use std::{collections::BTreeSet, sync::Arc};

use api_client::ObjectKey;
use ingress_config::Host;

use super::{
    Problem,
    claims::{Claim, Claims, RouteClaim},
    gateway::{Gateway, Gateways},
    hosts,
    listener::Listener,
    listener_set,
    references::References,
    route::Route,
    source::Source,
};
use crate::api::{GROUP, route::ParentRef};

/// A route's reference to one of this controller's Gateways, or to a ListenerSet of one.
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
    route_hosts: &[Host],
    gateways: &'a Gateways<'a>,
    references: &References<'_>,
) -> Vec<Parent<'a>> {
    let mut parents = Vec::<Parent<'_>>::new();
    for reference in parent_refs {
        if let Some((gateway, parent)) = find_parent(route, reference, gateways, references)
            && parents.iter().all(|parent| parent.reference != reference)
        {
            let attachments = attach(route, route_hosts, reference, gateway, parent, references);
            parents.push(Parent { reference, gateway, attachments });
        }
    }
    parents
}

/// Returns the Gateway behind a reference, and the object that it names: that Gateway or one of its ListenerSets.
fn find_parent<'a>(
    route: &Source,
    reference: &ParentRef,
    gateways: &'a Gateways<'a>,
    references: &References<'_>,
) -> Option<(&'a Gateway<'a>, &'a Source)> {
    let key = ObjectKey::new(reference.namespace.as_deref().unwrap_or(route.namespace()), &reference.name);
    match (reference.group.as_deref().unwrap_or(GROUP), reference.kind.as_deref().unwrap_or("Gateway")) {
        (GROUP, "Gateway") => gateways.get(&key).map(|gateway| (gateway, &*gateway.owner.source)),
        (GROUP, "ListenerSet") => {
            let gateway = gateways.get(&listener_set::parent(references.snapshot().listener_sets.get(&key)?)?)?;
            let set = gateway.listener_sets.iter().find(|set| set.source.key == key)?;
            Some((gateway, &set.source))
        }
        _ => None,
    }
}

fn attach<'a>(
    route: &Source,
    route_hosts: &[Host],
    reference: &ParentRef,
    gateway: &'a Gateway<'a>,
    name: &Source,
    references: &References<'_>,
) -> Result<Vec<Attachment<'a>>, Problem> {
    let mut listeners: Vec<&Listener<'_>> = gateway.listeners_of(name).collect();

    listeners.retain(|listener| {
        reference.section_name.as_ref().is_none_or(|section| *section == listener.spec.name)
            && reference.port.is_none_or(|port| port == listener.spec.port)
    });
    if listeners.is_empty() {
        return Err(Problem::new("NoMatchingParent", format!("{name} has no listener with this name and port")));
    }

    listeners.retain(|listener| listener.allows(route, references));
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
    pub fn gateway(&self) -> &'a Gateway<'a> {
        self.gateway
    }

    /// Whether a listener admits the route, whatever the claims to its hosts.
    pub fn is_attached(&self) -> bool {
        self.attachments.is_ok()
    }

    pub fn listeners(&self) -> impl Iterator<Item = &'a Listener<'a>> {
        self.attachments.iter().flatten().map(|attachment| attachment.listener)
    }

    pub fn hosts(&self) -> impl Iterator<Item = (&'a Listener<'a>, &Host)> {
        let attachments = self.attachments.iter().flatten();
        attachments.flat_map(|attachment| attachment.hosts.iter().map(|host| (attachment.listener, host)))
    }

    /// Claims the hosts of the parent's route. A claim to the listener's own host only orders that listener's routes.
    pub fn claims<'c>(&'c self, route: &'c Route<'_>) -> impl Iterator<Item = Claim<'c>> {
        self.hosts().filter_map(move |(listener, host)| {
            let port = listener.spec.port;
            let protocol = listener.valid_protocol()?;
            let route = Some(RouteClaim {
                source: &route.source,
                is_rejected: route.is_rejected(),
                listener_host: &listener.host,
            });
            Some(Claim { owner: &self.gateway.owner, port, protocol, host, route })
        })
    }

    /// Returns the conflict of a route's host. A conflict of the listener itself is reported on the Gateway instead.
    pub fn conflict<'c>(&self, listener: &Listener<'_>, host: &Host, claims: &'c Claims<'_>) -> Option<&'c Problem> {
        claims.conflict(&self.gateway.owner, listener.port(), host).filter(|_| listener.host != *host)
    }

    /// Returns the reason that the route does not attach, or has lost all of its hosts to older objects.
    pub fn rejection<'c>(&'c self, claims: &'c Claims<'_>) -> Option<&'c Problem> {
        if let Err(problem) = &self.attachments {
            return Some(problem);
        }
        if claims.own_addresses.contains(&self.gateway.owner.source) {
            return None;
        }

        let conflicts: Option<Vec<_>> =
            self.hosts().map(|(listener, host)| self.conflict(listener, host, claims)).collect();
        conflicts?.first().copied()
    }
}
