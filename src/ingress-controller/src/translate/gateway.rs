//! Validates a Gateway on its own.

use std::collections::BTreeMap;

use ingress_config::{Host, Protocol};
use jiff::Timestamp;

use super::{
    Problem, Translation,
    claims::{Claim, Claims, Owner},
    classes::GatewayClasses,
    gateway_status, hosts,
    listener::{self, Listener},
    references::References,
};
use crate::{
    api::gateway::{self as api, GatewaySpec},
    snapshot::{Key, Snapshot, manages_field},
};

pub type Gateways<'a> = BTreeMap<&'a Key, Gateway<'a>>;

/// A Gateway that belongs to this controller.
pub struct Gateway<'a> {
    pub object: &'a api::Gateway,
    pub owner: Owner,
    /// The reason that no listener is served.
    pub rejection: Option<Problem>,
    /// Whether an annotation or a policy restricts access. All routes then respond with 500.
    pub is_restricted: bool,
    pub listeners: Vec<Listener<'a>>,
}

/// Returns this controller's Gateways, and withdraws its status from the others.
pub fn compile_all<'a>(
    snapshot: &'a Snapshot,
    classes: &GatewayClasses<'_>,
    references: &References<'a>,
    now: Timestamp,
    output: &mut Translation,
) -> Gateways<'a> {
    let mut gateways = Gateways::new();
    for (key, object) in snapshot.gateways.iter() {
        let Some(class_problem) = classes.get(object.spec.gateway_class_name.as_str()) else {
            if manages_field(&object.metadata, "/f:status/f:listeners") {
                output.writes.extend(gateway_status::withdraw(object, now));
            }
            continue;
        };

        let owner = Owner::of(&**object);
        for message in ineffective_fields(&object.spec) {
            output.warn(&owner.source, Problem::unsupported(message));
        }
        let restriction = references.restriction(&**object);
        let is_restricted = restriction.is_some();
        if let Some(problem) = restriction {
            output.warn(&owner.source, problem);
        }

        let rejection = class_problem.clone().or_else(|| validate(&object.spec).err());
        let listeners = listener::compile_all(&owner.source, &object.spec.listeners, references);
        gateways.insert(key, Gateway { object, owner, rejection, is_restricted, listeners });
    }
    gateways
}

/// Rejects the fields that would change who can connect, such as `addresses` and client certificate validation.
fn validate(spec: &GatewaySpec) -> Result<(), Problem> {
    let is_automatic = |address: &api::Address| {
        address.value.is_empty() && address.r#type.as_deref().is_none_or(|ty| ty == "IPAddress")
    };
    if !spec.addresses.iter().all(is_automatic) {
        let message = "spec.addresses is not supported; a Gateway has the addresses of the nodes";
        return Err(Problem::new("UnsupportedAddress", message));
    }
    if spec.infrastructure.contains_key("parametersRef") {
        return Err(Problem::new("InvalidParameters", "spec.infrastructure.parametersRef is not supported"));
    }
    spec.unsupported.check("spec").map_err(|message| Problem::new("Invalid", message))
}

/// Describes the fields that have no effect, and without which the Gateway still works as specified.
fn ineffective_fields(spec: &GatewaySpec) -> impl Iterator<Item = String> {
    let infrastructure = spec.infrastructure.keys().filter(|field| *field != "parametersRef");
    let infrastructure = infrastructure.map(|field| {
        format!("spec.infrastructure.{field} has no effect, because no objects are created for a Gateway")
    });
    let listener_sets = spec.allowed_listeners.namespaces.from.iter().filter(|from| *from != "None");
    infrastructure
        .chain(listener_sets.map(|_| "spec.allowedListeners has no effect: ListenerSet is not supported".into()))
}

impl Gateway<'_> {
    pub fn claims(&self) -> impl Iterator<Item = Claim<'_>> {
        self.listeners.iter().filter(|_| self.rejection.is_none()).filter_map(|listener| {
            let (port, protocol) = (listener.spec.port, listener.valid_protocol()?);
            Some(Claim { owner: &self.owner, port, protocol, host: &listener.host, route: None })
        })
    }

    /// Returns the hostnames of invalid listeners whose requests would reach a wildcard that this namespace may use. Such a
    /// listener may be invalid because it requires client certificates.
    pub fn unclaimed_hosts(&self, claims: &Claims<'_>) -> Vec<(u16, &Host)> {
        let is_invalid = |listener: &&Listener<'_>| self.rejection.is_some() || listener.valid_protocol().is_none();
        let named = self.listeners.iter().filter(is_invalid).filter(|listener| listener.host != Host::Any);

        let is_admitted = |(port, host): &(u16, &Host)| {
            let holder = hosts::covering(host).find_map(|pattern| claims.holder(*port, &pattern));
            holder.is_some_and(|holder| holder.admits(self.owner.source.namespace()))
        };
        named.map(|listener| (listener.spec.port, &listener.host)).filter(is_admitted).collect()
    }

    /// Returns a listener's conflict with a sibling or with an older object.
    pub fn conflict<'c>(&self, listener: &'c Listener<'_>, claims: &'c Claims<'_>) -> Option<&'c Problem> {
        listener.protocol.as_ref().ok()?;
        listener.conflict.as_ref().or_else(|| claims.conflict(&self.owner, listener.spec.port, &listener.host))
    }

    /// Returns a listener's protocol if the proxies are to serve it.
    pub fn served_protocol(&self, listener: &Listener<'_>, claims: &Claims<'_>) -> Option<Protocol> {
        let is_granted = claims.is_granted(&self.owner, listener.spec.port, &listener.host);
        listener.valid_protocol().filter(|_| is_granted && !listener.lacks_certificate())
    }

    /// Whether requests for `host` select `listener`, and not a more specific one on the same port.
    pub fn selects(&self, listener: &Listener<'_>, host: &Host) -> bool {
        let siblings = || self.listeners.iter().filter(|other| other.spec.port == listener.spec.port);
        let closest = hosts::covering(host).find(|pattern| siblings().any(|other| other.host == *pattern));
        closest.as_ref() == Some(&listener.host)
    }
}
