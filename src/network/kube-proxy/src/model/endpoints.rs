//! Selects the endpoints of one Service port, as kube-proxy's `CategorizeEndpoints` does.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::api::{core::v1::ServicePort, discovery::v1::EndpointHints};
use service_traffic::Activation;

use super::{
    Action, Endpoint, LocalNode, Locality, Protocol,
    slice::{Slice, State},
};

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

struct Candidate<'a> {
    endpoint: Endpoint,
    state: State,
    hints: Option<&'a EndpointHints>,
}

/// Ignores endpoints whose IP fails `is_eligible`, and unreachable ones unless no ready endpoint would remain.
pub fn select(
    port: &ServicePort,
    protocol: Protocol,
    slices: &[&Slice],
    node: &LocalNode,
    activation: Activation,
    is_eligible: impl Fn(IpAddr) -> bool,
) -> Selection {
    let mut candidates = candidates(port, protocol, slices, is_eligible);
    let is_reachable = |one: &Candidate<'_>| node.outages.of(one.endpoint.address.ip()).is_none();
    if candidates.iter().any(|one| one.state == State::Ready && is_reachable(one)) {
        candidates.retain(is_reachable);
    }

    let all: Vec<_> = candidates.iter().collect();
    let local: Vec<_> = candidates.iter().filter(|one| one.endpoint.locality == Locality::ThisNode).collect();
    let ready_local = in_state(&local, State::Ready);
    let ready_local_ips = ready_local.iter().map(|one| one.endpoint.address.ip()).collect();

    let serving = candidates.iter().filter(|one| one.state != State::Starting);
    let mut serving: Vec<_> = serving.map(|one| one.endpoint.address).collect();
    serving.dedup();

    let activation = if protocol == Protocol::Tcp { activation } else { Activation::Disabled };
    let cluster = action(&apply_hints(in_state(&all, State::Ready), node), &all, protocol, activation);
    let cluster = cluster.unwrap_or(if activation == Activation::Disabled { Action::Reject } else { Action::Hold });
    let local = action(&ready_local, &local, protocol, activation).unwrap_or(match cluster {
        Action::Forward(_) => Action::Drop,
        _ if activation == Activation::Disabled => Action::Reject,
        _ => Action::Hold,
    });
    Selection { cluster, local, serving: serving.into(), ready_local_ips }
}

/// Returns the port's endpoints, sorted.
fn candidates<'a>(
    port: &ServicePort,
    protocol: Protocol,
    slices: &[&'a Slice],
    is_eligible: impl Fn(IpAddr) -> bool,
) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::with_capacity(slices.iter().map(|slice| slice.endpoints.len()).sum());
    for slice in slices {
        let target_port = slice.target_port(port.name.as_deref().unwrap_or_default(), protocol);
        candidates.extend(slice.endpoints.iter().filter(|one| is_eligible(one.ip)).filter_map(|one| {
            // A slice whose endpoints are all unready may not list the port yet.
            let port = target_port.or((one.state == State::Starting).then_some(0))?;
            let endpoint = Endpoint { address: SocketAddr::new(one.ip, port), locality: one.locality };
            Some(Candidate { endpoint, state: one.state, hints: one.hints.as_deref() })
        }));
    }

    // The stable sort only has to merge the slices, which are sorted.
    candidates.sort_by_key(|candidate| candidate.endpoint);
    candidates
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
fn action(
    ready: &[&Candidate<'_>],
    all: &[&Candidate<'_>],
    protocol: Protocol,
    activation: Activation,
) -> Option<Action> {
    let mut endpoints: Vec<_> = match activation {
        Activation::Draining => return Some(Action::Hold),
        Activation::Disabled if ready.is_empty() => {
            all.iter().filter(|one| one.state == State::Draining).map(|one| one.endpoint).collect()
        }
        Activation::Disabled | Activation::Enabled => ready.iter().map(|one| one.endpoint).collect(),
    };
    if endpoints.is_empty() {
        let is_starting = all.iter().any(|candidate| candidate.state == State::Starting);
        return (is_starting && protocol == Protocol::Tcp).then_some(Action::Hold);
    }

    // An endpoint that moves between slices is briefly in both.
    endpoints.dedup_by_key(|endpoint| endpoint.address);
    Some(Action::Forward(endpoints.into()))
}
