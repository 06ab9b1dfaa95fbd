//! Selects the endpoints of one Service port, as kube-proxy's `CategorizeEndpoints` does.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::api::{
    core::v1::ServicePort,
    discovery::v1::{Endpoint as SliceEndpoint, EndpointHints, EndpointSlice},
};

use super::{Action, Endpoint, LocalNode, Locality, Protocol};

/// The endpoints of one Service port under each traffic policy.
pub struct Selection {
    /// The action for the `Cluster` policy, which honours topology hints.
    pub cluster: Action,
    /// The action for the `Local` policy.
    pub local: Action,
    /// All serving endpoints, sorted.
    pub serving: Arc<[SocketAddr]>,
    /// The IPs of the ready endpoints on this node.
    pub ready_local_ips: Vec<IpAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Ready,
    /// Terminating but still serving.
    Draining,
    /// Neither ready nor terminating.
    Starting,
}

struct Candidate<'a> {
    endpoint: Endpoint,
    state: State,
    hints: Option<&'a EndpointHints>,
}

/// Ignores endpoints whose IP fails `is_eligible`.
pub fn select(
    port: &ServicePort,
    protocol: Protocol,
    slices: &[&EndpointSlice],
    node: &LocalNode,
    is_eligible: impl Fn(IpAddr) -> bool,
) -> Selection {
    let mut candidates = Vec::new();
    for slice in slices {
        let target_port = target_port(slice, port, protocol);
        let endpoints = slice.endpoints.iter().flatten();
        candidates.extend(endpoints.filter_map(|endpoint| candidate(endpoint, target_port, node)));
    }
    candidates.retain(|candidate| is_eligible(candidate.endpoint.address.ip()));

    let all: Vec<_> = candidates.iter().collect();
    let local: Vec<_> = candidates.iter().filter(|one| one.endpoint.locality == Locality::ThisNode).collect();
    let ready_local = in_state(&local, State::Ready);
    let cluster = action(apply_hints(in_state(&all, State::Ready), node), &all, protocol).unwrap_or(Action::Reject);
    let without_local = if matches!(cluster, Action::Forward(_)) { Action::Drop } else { Action::Reject };

    let serving = candidates.iter().filter(|one| one.state != State::Starting);
    let mut serving: Vec<_> = serving.map(|one| one.endpoint.address).collect();
    serving.sort();
    serving.dedup();

    Selection {
        cluster,
        ready_local_ips: ready_local.iter().map(|one| one.endpoint.address.ip()).collect(),
        local: action(ready_local, &local, protocol).unwrap_or(without_local),
        serving: serving.into(),
    }
}

fn target_port(slice: &EndpointSlice, port: &ServicePort, protocol: Protocol) -> Option<u16> {
    let target = slice.ports.iter().flatten().find(|target| {
        target.name.as_deref().unwrap_or_default() == port.name.as_deref().unwrap_or_default()
            && Protocol::parse(target.protocol.as_deref()) == Some(protocol)
    })?;
    u16::try_from(target.port?).ok().filter(|port| *port > 0)
}

fn candidate<'a>(endpoint: &'a SliceEndpoint, target_port: Option<u16>, node: &LocalNode) -> Option<Candidate<'a>> {
    let conditions = endpoint.conditions.as_ref();
    let is_ready = conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
    let is_serving = conditions.and_then(|conditions| conditions.serving).unwrap_or(is_ready);
    let is_terminating = conditions.and_then(|conditions| conditions.terminating).unwrap_or(false);
    let (state, port) = match (is_ready, is_terminating) {
        (true, _) => (State::Ready, target_port?),
        (false, true) if is_serving => (State::Draining, target_port?),
        (false, true) => return None,
        // A slice whose endpoints are all unready may not list the port yet.
        (false, false) => (State::Starting, target_port.unwrap_or_default()),
    };

    let locality = match &endpoint.node_name {
        Some(name) if *name == node.name => Locality::ThisNode,
        Some(_) => Locality::OtherNode,
        None => Locality::Unknown,
    };
    // The API defines no meaning for further addresses.
    let address = SocketAddr::new(endpoint.addresses.first()?.parse().ok()?, port);
    Some(Candidate { endpoint: Endpoint { address, locality }, state, hints: endpoint.hints.as_ref() })
}

fn in_state<'a>(candidates: &[&'a Candidate<'a>], state: State) -> Vec<&'a Candidate<'a>> {
    candidates.iter().copied().filter(|candidate| candidate.state == state).collect()
}

/// Narrows `ready` to the endpoints hinted for this node, or else for its zone. A kind of hint counts only if every ready
/// endpoint has it and at least one matches.
fn apply_hints<'a>(ready: Vec<&'a Candidate<'a>>, node: &LocalNode) -> Vec<&'a Candidate<'a>> {
    let narrow = |wanted: &str, names: fn(&EndpointHints) -> Vec<&String>| {
        let mut matching = Vec::new();
        for candidate in &ready {
            let names = Some(names(candidate.hints?)).filter(|names| !names.is_empty())?;
            matching.extend(names.iter().any(|name| *name == wanted).then_some(*candidate));
        }
        Some(matching).filter(|matching| !matching.is_empty())
    };

    let for_node = narrow(&node.name, |hints| hints.for_nodes.iter().flatten().map(|hint| &hint.name).collect());
    let for_zone =
        || narrow(node.zone.as_ref()?, |hints| hints.for_zones.iter().flatten().map(|hint| &hint.name).collect());
    for_node.or_else(for_zone).unwrap_or(ready)
}

/// Forwards to `ready`, or else to the draining endpoints of `all`, or else waits for a starting one.
fn action<'a>(ready: Vec<&'a Candidate<'a>>, all: &[&'a Candidate<'a>], protocol: Protocol) -> Option<Action> {
    let usable = if ready.is_empty() { in_state(all, State::Draining) } else { ready };
    if usable.is_empty() {
        let is_starting = all.iter().any(|candidate| candidate.state == State::Starting);
        return (is_starting && protocol == Protocol::Tcp).then_some(Action::Hold);
    }

    // An endpoint that moves between slices is briefly in both.
    let mut endpoints: Vec<_> = usable.iter().map(|candidate| candidate.endpoint).collect();
    endpoints.sort();
    endpoints.dedup_by_key(|endpoint| endpoint.address);
    Some(Action::Forward(endpoints.into()))
}
