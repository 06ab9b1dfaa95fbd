//! The status of a Gateway and its listeners.

use std::collections::BTreeSet;

use ingress_config::Protocol;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    Problem, addresses,
    attachment::AttachedRoutes,
    claims::Claims,
    conditions::{self, Condition},
    gateway::Gateway,
    hosts,
    listener::Listener,
};
use crate::{
    api::{GROUP, gateway as api, items},
    snapshot::Snapshot,
    writes::Write,
};

/// The CRD's limit on `status.addresses`.
const MAX_ADDRESSES: usize = 16;

pub fn update(
    gateway: &Gateway<'_>,
    snapshot: &Snapshot,
    claims: &Claims<'_>,
    attached_routes: &AttachedRoutes<'_>,
    now: Timestamp,
) -> Option<Write> {
    let object = gateway.object;
    let mut listeners = Vec::new();
    let mut invalid = Vec::new();
    let mut ports = BTreeSet::new();
    for listener in &gateway.listeners {
        let name = listener.spec.name.as_str();
        let state = ListenerState::of(gateway, listener, snapshot, claims);
        if state.rejection.is_some() || !state.is_published {
            invalid.push(name);
        }
        if state.is_published {
            ports.insert(listener.spec.port);
        }

        let current = items(&object.status["listeners"]).iter().find(|current| current["name"] == name);
        let current = current.map_or(&Value::Null, |current| &current["conditions"]);
        let conditions = state.conditions(gateway, listener, snapshot);
        let kinds: Vec<Value> = listener.route_kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind})).collect();
        listeners.push(json!({
            "name": name, "supportedKinds": kinds,
            "attachedRoutes": attached_routes.get(&(&gateway.owner.source.key, name)).map_or(0, BTreeSet::len),
            "conditions": conditions::merge(current, conditions, object.metadata.generation, now),
        }));
    }

    let ips = addresses::serving(snapshot, &ports).into_iter().take(MAX_ADDRESSES);
    let addresses: Vec<Value> = ips.map(|(ip, _)| json!({"type": "IPAddress", "value": ip})).collect();

    let accepted = match &gateway.rejection {
        None if !invalid.is_empty() => {
            let message = format!("invalid listeners: {}", invalid.join(", "));
            Condition::new("Accepted", invalid.len() < listeners.len(), "ListenersNotValid", message)
        }
        rejection => Condition::unless("Accepted", rejection.as_ref()),
    };
    let not_programmed = if ports.is_empty() {
        Some(Problem::new("Invalid", "no listener can be served"))
    } else {
        addresses.is_empty().then(|| Problem::new("AddressNotAssigned", "no ready node serves the listeners' ports"))
    };
    write(object, vec![accepted, Condition::unless("Programmed", not_programmed.as_ref())], addresses, listeners, now)
}

/// Resets the status of a Gateway that this controller no longer serves.
pub fn withdraw(object: &api::Gateway, now: Timestamp) -> Option<Write> {
    write(object, ["Accepted", "Programmed"].map(Condition::pending).into(), Vec::new(), Vec::new(), now)
}

fn write(
    object: &api::Gateway,
    conditions: Vec<Condition>,
    addresses: Vec<Value>,
    listeners: Vec<Value>,
    now: Timestamp,
) -> Option<Write> {
    let current = &object.status;
    let conditions = conditions::merge(&current["conditions"], conditions, object.metadata.generation, now);
    let non_empty = |list: Vec<Value>| Some(list).filter(|list| !list.is_empty());
    let status =
        json!({"conditions": conditions, "addresses": non_empty(addresses), "listeners": non_empty(listeners)});

    let differs =
        ["conditions", "addresses", "listeners"].iter().any(|field| items(&status[field]) != items(&current[field]));
    differs.then(|| Write::patch_status(object, status))
}

struct ListenerState {
    /// Whether the listener has a virtual host. It keeps that while its port is unavailable, so that the nodes retry.
    is_published: bool,
    rejection: Option<Problem>,
    conflict: Option<Problem>,
}

impl ListenerState {
    fn of(gateway: &Gateway<'_>, listener: &Listener<'_>, snapshot: &Snapshot, claims: &Claims<'_>) -> Self {
        let port = listener.spec.port;
        let is_published = gateway.served_protocol(listener, claims).is_some();
        let conflict = gateway.conflict(listener, claims).cloned();

        let bind_failure =
            addresses::bind_failure(snapshot, port).filter(|_| is_published && !addresses::is_served(snapshot, port));
        let rejection = listener.protocol.clone().err().or_else(|| conflict.clone());
        let rejection = rejection.or(bind_failure.map(|message| Problem::new("PortUnavailable", message)));
        Self { is_published, rejection, conflict }
    }

    fn conditions(&self, gateway: &Gateway<'_>, listener: &Listener<'_>, snapshot: &Snapshot) -> Vec<Condition> {
        let conflicted = match &self.conflict {
            Some(conflict) => Condition::new("Conflicted", true, conflict.reason, &conflict.message),
            None => Condition::new("Conflicted", false, "NoConflicts", ""),
        };
        let mut conditions = vec![
            Condition::unless("Accepted", self.rejection.as_ref()),
            conflicted,
            Condition::unless("ResolvedRefs", listener.unresolved.as_ref()),
            self.programmed(gateway, listener, snapshot),
        ];

        if let Some(other) = gateway.listeners.iter().find(|other| have_overlapping_tls(listener, other)) {
            let message = format!("the hostname overlaps with that of listener {}", other.spec.name);
            conditions.push(Condition::new("OverlappingTLSConfig", true, "OverlappingHostnames", message));
        }
        conditions
    }

    fn programmed(&self, gateway: &Gateway<'_>, listener: &Listener<'_>, snapshot: &Snapshot) -> Condition {
        let port = listener.spec.port;
        let unresolved = listener.unresolved.as_ref().filter(|_| listener.lacks_certificate());
        if let Some(problem) = gateway.rejection.as_ref().or(self.rejection.as_ref()).or(unresolved) {
            return Condition::new("Programmed", false, "Invalid", &problem.message);
        }
        if !addresses::is_served(snapshot, port) {
            return Condition::new("Programmed", false, "Pending", format!("no ready node serves port {port} yet"));
        }

        let remapped =
            addresses::remapped(snapshot, port).into_iter().map(|port| format!("served on host port {port}"));
        let notes: Vec<String> = remapped.chain(addresses::bind_failure(snapshot, port)).collect();
        Condition::new("Programmed", true, "Programmed", notes.join("; "))
    }
}

/// Whether a client could reuse a connection to one listener for a host of the other.
fn have_overlapping_tls(one: &Listener<'_>, other: &Listener<'_>) -> bool {
    [one, other].iter().all(|listener| listener.protocol == Ok(Protocol::Https))
        && one.spec.port == other.spec.port
        && one.host != other.host
        && hosts::intersection(&one.host, &other.host).is_some()
}
