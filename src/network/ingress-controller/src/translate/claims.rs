//! Ownership of ports and hosts. All Ingresses and Gateways share the nodes' addresses, and the oldest claim wins.
//!
//! - The protocols of a port are [compatible](Protocol::can_share_port).
//! - A host belongs to one Gateway, or to the Ingresses of one namespace.
//! - A wildcard reserves the hosts that it covers for its namespace.
//! - The default host reserves nothing. It is shared by all Ingresses and one Gateway. Further Gateways with a listener
//!   for it can still claim the hostnames of their routes.
//!
//! These rules apply separately to each [static address](super::static_addresses) of Gateways.
//!
//! An owner admits other namespaces with [`SHARE_ANNOTATION`]. [`ClaimOrder`] defines the age of a claim.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{Address, Host, Protocol};
use kube::{Resource, ResourceExt};

use super::{Problem, hosts, port::Port, source::Source};
use crate::claim_order::{ClaimKey, ClaimOrder};

/// A comma-separated list of namespaces, or `*`.
const SHARE_ANNOTATION: &str = "coracle.dev/share-hosts-with";

/// An Ingress or a Gateway. A Gateway also owns the hosts of its routes and ListenerSets.
#[derive(Debug)]
pub struct Owner {
    pub source: Arc<Source>,
    /// The static addresses of a Gateway. It is served on the nodes' addresses if there are none.
    pub addresses: BTreeSet<IpAddr>,
    shared_with: Vec<String>,
}

impl Owner {
    pub fn of<K: Resource<DynamicType = ()>>(object: &K) -> Self {
        let namespaces = object.annotations().get(SHARE_ANNOTATION).into_iter().flat_map(|list| list.split(','));
        let shared_with = namespaces.map(|name| name.trim().to_owned()).collect();
        Self { source: Source::of(object), addresses: BTreeSet::new(), shared_with }
    }

    /// Whether a namespace may use this owner's hosts and certificates.
    pub fn admits(&self, namespace: &str) -> bool {
        self.source.namespace() == namespace || self.shared_with.iter().any(|name| name == "*" || name == namespace)
    }

    pub fn is_gateway(&self) -> bool {
        self.source.kind == "Gateway"
    }
}

/// A request for a host on a port.
pub struct Claim<'a> {
    pub owner: &'a Owner,
    pub port: u16,
    pub protocol: Protocol,
    pub host: &'a Host,
    /// Set if a route makes the claim on behalf of its Gateway.
    pub route: Option<RouteClaim<'a>>,
}

pub struct RouteClaim<'a> {
    pub source: &'a Arc<Source>,
    /// Whether the route only rejects requests.
    pub is_rejected: bool,
    /// The claim is void unless the Gateway [may use](Claims::admits_routes) this host.
    pub listener_host: &'a Host,
}

impl<'a> Claim<'a> {
    /// The object that names the host.
    fn object(&self) -> &'a Arc<Source> {
        self.route.as_ref().map_or(&self.owner.source, |route| route.source)
    }

    fn key(&self) -> ClaimKey {
        ClaimKey {
            port: self.port,
            protocol: self.protocol,
            host: self.host.clone(),
            owner_kind: self.owner.source.kind.clone(),
            owner_namespace: self.owner.source.namespace().to_owned(),
            object: self.object().to_string(),
            addresses: self.owner.addresses.clone(),
        }
    }

    /// The claim of a route's listener.
    fn parent(&self) -> Option<Self> {
        Some(Self { host: self.route.as_ref()?.listener_host, route: None, ..*self })
    }
}

/// Sorts claims oldest first, and returns their order. Those that `previous` lacks are the youngest.
pub fn sort_by_seniority(claims: &mut [Claim<'_>], previous: &ClaimOrder) -> ClaimOrder {
    // New claims are ordered by the age of their objects. A route's is as young as the younger of route and Gateway.
    // Rejected routes come last, so that they take no host from an object that serves it.
    claims.sort_by_key(|claim| {
        let owner = claim.owner;
        let is_rejected = claim.route.as_ref().is_some_and(|route| route.is_rejected);
        (
            is_rejected,
            owner.source.created.max(claim.object().created),
            &owner.source,
            claim.route.is_some(),
            claim.object(),
        )
    });
    let order = previous.updated(claims.iter().map(Claim::key));

    // A route's claim depends on its listener's, and so never precedes it.
    claims.sort_by_cached_key(|claim| {
        let parent = claim.parent().and_then(|parent| order.get(&parent.key()));
        (order.get(&claim.key()).max(parent), claim.route.is_some())
    });
    order
}

/// The reason that a claim was not granted.
pub struct Conflict<'a> {
    pub problem: Problem,
    /// The owner of the older claim.
    pub holder: &'a Owner,
    /// Whether only the default host is taken, so that the port is still usable for named hosts.
    pub is_for_default_host: bool,
}

/// The resolved claims.
#[derive(Default)]
pub struct Claims<'a> {
    protocols: BTreeMap<Port, (Protocol, &'a Owner)>,
    /// The protocol of the default host, which its Ingresses and its Gateway must agree on.
    default_protocols: BTreeMap<Port, (Protocol, &'a Owner)>,
    holders: BTreeMap<(Port, Host), &'a Owner>,
    outcomes: BTreeMap<(Arc<Source>, Port, Host), Result<(), Conflict<'a>>>,
    /// The number of each object's claim, which also orders objects of different namespaces.
    numbers: BTreeMap<(Arc<Source>, Port, Host), u64>,
    /// The Gateways that also have an address of their own, where nothing conflicts with them.
    pub own_addresses: BTreeSet<Arc<Source>>,
    /// `None` for the nodes' addresses.
    pub address: Option<Address>,
    /// The claims on the nodes' addresses, unless these are the ones.
    nodes: Option<&'a Claims<'a>>,
}

impl<'a> Claims<'a> {
    /// Grants the claims on the nodes' addresses, which [`sort_by_seniority`] has put in `order`.
    pub fn resolve(requests: &[Claim<'a>], order: &ClaimOrder) -> Self {
        Self::grant(Self::default(), requests, order)
    }

    /// Grants the claims on a static address, given those on the nodes' addresses.
    pub fn at(address: Address, nodes: &'a Self, requests: &[Claim<'a>], order: &ClaimOrder) -> Self {
        let own_addresses = nodes.own_addresses.clone();
        Self::grant(
            Self { address: Some(address), nodes: Some(nodes), own_addresses, ..Self::default() },
            requests,
            order,
        )
    }

    /// Whether Ingresses, and Gateways without static addresses, are served here.
    pub fn is_shared(&self) -> bool {
        self.address.is_none_or(|address| address.is_shared)
    }

    /// Whether an object is served here.
    pub fn covers(&self, owner: &Owner) -> bool {
        let is_requested = self.address.is_some_and(|address| owner.addresses.contains(&address.ip));
        is_requested || owner.addresses.is_empty() && self.is_shared()
    }

    fn grant(mut claims: Self, requests: &[Claim<'a>], order: &ClaimOrder) -> Self {
        for claim in requests {
            let &Claim { owner, protocol, host, .. } = claim;
            if !claims.covers(owner) {
                continue;
            }

            let port = Port::new(claim.port, protocol);
            if let Some(seniority) = order.get(&claim.key()) {
                claims.numbers.entry((claim.object().clone(), port, host.clone())).or_insert(seniority.object);
            }
            if claim.route.as_ref().is_some_and(|route| !claims.admits_routes(owner, port, route.listener_host)) {
                continue;
            }

            let outcome = claims.check_protocol(claim, port).and_then(|()| claims.check_host(claim, port));
            if outcome.is_ok() {
                claims.protocols.entry(port).or_insert((protocol, owner));
                if *host == Host::Any {
                    claims.default_protocols.entry(port).or_insert((protocol, owner));
                }
                if *host != Host::Any || owner.is_gateway() {
                    claims.holders.entry((port, host.clone())).or_insert(owner);
                }
            }
            claims.outcomes.entry((owner.source.clone(), port, host.clone())).or_insert(outcome);
        }
        claims
    }

    fn check_protocol(&self, &Claim { protocol, host, .. }: &Claim<'_>, port: Port) -> Result<(), Conflict<'a>> {
        if let Some(&(_, holder)) = self.protocols.get(&port).filter(|(held, _)| !held.can_share_port(protocol)) {
            let message = format!("port {port} is used with another protocol by {}", holder.source);
            let problem = Problem::new("ProtocolConflict", message);
            return Err(Conflict { problem, holder, is_for_default_host: false });
        }

        let default = self.default_protocols.get(&port).filter(|(held, _)| *host == Host::Any && *held != protocol);
        default.map_or(Ok(()), |&(_, holder)| {
            let message = format!("the default host on port {port} is used with another protocol by {}", holder.source);
            Err(Conflict { problem: Problem::new("HostnameConflict", message), holder, is_for_default_host: true })
        })
    }

    fn check_host(&self, &Claim { owner, host, .. }: &Claim<'_>, port: Port) -> Result<(), Conflict<'a>> {
        let closest = hosts::covering(host).find_map(|pattern| Some((self.holder(port, &pattern)?, pattern)));
        let Some((holder, pattern)) = closest.filter(|(holder, _)| holder.source != owner.source) else {
            return Ok(());
        };
        let is_exclusive = match &pattern {
            Host::Any if *host == Host::Any && owner.is_gateway() => true,
            Host::Any => return Ok(()),
            pattern => pattern == host && (owner.is_gateway() || holder.is_gateway()),
        };
        let namespace = owner.source.namespace();
        if !is_exclusive && holder.admits(namespace) {
            return Ok(());
        }

        let mut message = format!("{} on port {port} belongs to {}", hosts::describe(&pattern), holder.source);
        if !is_exclusive {
            message += &format!(", whose annotation {SHARE_ANNOTATION} does not list namespace {namespace}");
        }
        let problem = Problem::new("HostnameConflict", message);
        Err(Conflict { problem, holder, is_for_default_host: pattern == Host::Any })
    }

    pub fn is_granted(&self, owner: &Owner, port: impl Into<Port>, host: &Host) -> bool {
        self.outcome(owner, port.into(), host).is_some_and(Result::is_ok)
    }

    /// Whether the routes of a Gateway's listener may claim their hostnames.
    pub fn admits_routes(&self, owner: &Owner, port: Port, listener_host: &Host) -> bool {
        let outcome = self.outcome(owner, port, listener_host);
        outcome.is_some_and(|outcome| outcome.as_ref().err().is_none_or(|conflict| conflict.is_for_default_host))
    }

    /// Returns the reason that a claim was made and not granted.
    pub fn conflict(&self, owner: &Owner, port: impl Into<Port>, host: &Host) -> Option<&Problem> {
        self.outcome(owner, port.into(), host)?.as_ref().err().map(|conflict| &conflict.problem)
    }

    /// Returns `None` if the claim was not made, or is void.
    pub fn outcome(&self, owner: &Owner, port: Port, host: &Host) -> Option<&Result<(), Conflict<'a>>> {
        self.outcomes.get(&(owner.source.clone(), port, host.clone()))
    }

    /// Orders the objects that share a host. The lesser number has the older claim.
    pub fn number(&self, object: &Arc<Source>, port: impl Into<Port>, host: &Host) -> u64 {
        self.numbers.get(&(object.clone(), port.into(), host.clone())).copied().unwrap_or(u64::MAX)
    }

    /// Returns the first object that was granted a host. Only a Gateway holds the default host.
    pub fn holder(&self, port: impl Into<Port>, host: &Host) -> Option<&'a Owner> {
        self.holders.get(&(port.into(), host.clone())).copied()
    }

    /// Returns the object that holds a host or its closest wildcard, here or on the nodes' addresses, unless it admits `namespace`.
    pub fn foreign_holder(&self, namespace: &str, port: u16, host: &Host) -> Option<&'a Owner> {
        let mut named = hosts::covering(host).filter(|pattern| *pattern != Host::Any);
        let holder = named.find_map(|pattern| self.holder(port, &pattern)).filter(|holder| !holder.admits(namespace));
        holder.or_else(|| self.nodes?.foreign_holder(namespace, port, host))
    }

    /// Returns the Ingress with the first of `requests` for a port that was granted.
    pub fn oldest_ingress(&self, requests: &[Claim<'_>], port: u16) -> Option<ObjectKey> {
        let granted =
            requests.iter().filter(|claim| claim.port == port && self.is_granted(claim.owner, port, claim.host));
        granted.map(|claim| &claim.owner.source).find_map(|source| source.dependent())
    }

    /// Returns every port and host that has a holder.
    pub fn held(&self) -> impl Iterator<Item = (Port, &Host)> {
        self.holders.keys().map(|(port, host)| (*port, host))
    }
}
