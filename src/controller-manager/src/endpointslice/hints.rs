//! Topology hints, which kube-proxy uses to keep traffic on a node or in a zone.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone},
};
use kube::ResourceExt;
use serde_json::json;

use crate::nodelifecycle::plan::readiness;

const ZONE: &str = "topology.kubernetes.io/zone";
const CONTROL_PLANE_LABELS: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The annotations that enable topology-aware routing. The first is deprecated, but takes precedence.
const MODE_ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Topology-aware routing is disabled if an endpoint would get more than this multiple of its fair share of traffic.
const OVERLOAD_MAX: f64 = 1.2;

/// The allocatable millicores of each zone, as an estimate of the traffic that originates there.
pub type ZoneCapacity = BTreeMap<String, f64>;

pub fn zone_of(node: &Node) -> Option<String> {
    node.labels().get(ZONE).filter(|zone| !zone.is_empty()).cloned()
}

/// Whether the Service has `topology-mode: Auto`.
pub fn is_topology_aware(service: &Service) -> bool {
    let mode = MODE_ANNOTATIONS.iter().find_map(|name| service.annotations().get(*name));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// The allocatable millicores of a ready worker node, and `None` for any other node.
pub fn worker_cpu(node: &Node) -> Option<i64> {
    let is_worker = !CONTROL_PLANE_LABELS.iter().any(|label| node.labels().contains_key(*label));
    let cpu = node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("cpu"));
    let millicores = Quantity::from_json(&json!(cpu)).map_or(0, |cpu| cpu.milli_value());
    (is_worker && readiness(node) == "True").then_some(millicores)
}

/// Empty if a ready worker node has no zone or no CPU.
pub fn zone_capacity(nodes: &[Arc<Node>]) -> ZoneCapacity {
    let mut capacity = ZoneCapacity::new();
    for (zone, cpu) in nodes.iter().filter_map(|node| Some((zone_of(node), worker_cpu(node)?))) {
        let Some(zone) = zone.filter(|_| cpu > 0) else { return ZoneCapacity::new() };
        *capacity.entry(zone).or_default() += cpu as f64;
    }
    capacity
}

/// Sets the hints of the ready endpoints. The annotation takes precedence over `trafficDistribution`.
pub fn add_hints<'a>(service: &Service, endpoints: impl Iterator<Item = &'a mut Endpoint>, capacity: &ZoneCapacity) {
    let is_ready = |endpoint: &&mut Endpoint| endpoint.conditions.as_ref().and_then(|state| state.ready) == Some(true);
    let ready: Vec<_> = endpoints.filter(is_ready).collect();

    if is_topology_aware(service) {
        let zones: Option<Vec<_>> = ready.iter().map(|endpoint| endpoint.zone.clone()).collect();
        let assigned = zones.and_then(|zones| assign_zones(zones, capacity)).unwrap_or_default();
        ready.into_iter().zip(assigned).for_each(|(endpoint, zone)| set_hints(endpoint, Some(zone), None));
        return;
    }

    let same_node = match service.spec.as_ref().and_then(|spec| spec.traffic_distribution.as_deref()) {
        Some("PreferSameNode") => true,
        Some("PreferClose" | "PreferSameZone") => false,
        _ => return,
    };
    for endpoint in ready {
        set_hints(endpoint, endpoint.zone.clone(), endpoint.node_name.clone().filter(|_| same_node));
    }
}

fn set_hints(endpoint: &mut Endpoint, zone: Option<String>, node: Option<String>) {
    endpoint.hints = (zone.is_some() || node.is_some()).then(|| EndpointHints {
        for_zones: zone.map(|name| vec![ForZone { name }]),
        for_nodes: node.map(|name| vec![ForNode { name }]),
    });
}

/// Takes the zone of each endpoint, and reassigns endpoints until each zone's share is close to its share of the capacity. `None`
/// if there are too few zones or endpoints for that.
fn assign_zones(mut zones: Vec<String>, capacity: &ZoneCapacity) -> Option<Vec<String>> {
    let per_millicore = zones.len() as f64 / capacity.values().sum::<f64>();
    let desired = |zone: &str| capacity.get(zone).map_or(0.0, |cpu| cpu * per_millicore);
    let minimum = |zone: &str| (desired(zone) / OVERLOAD_MAX).ceil() as usize;
    if capacity.len() < 2 || capacity.keys().map(|zone| minimum(zone)).sum::<usize>() > zones.len() {
        return None;
    }

    let mut counts: BTreeMap<String, usize> = capacity.keys().map(|zone| (zone.clone(), 0)).collect();
    zones.iter().for_each(|zone| *counts.entry(zone.clone()).or_default() += 1);

    loop {
        let surplus = |zone: &String| counts[zone] as f64 - desired(zone);
        let by_surplus = |left: &&String, right: &&String| surplus(left).total_cmp(&surplus(right));
        let giver = counts.keys().filter(|zone| counts[*zone] > minimum(zone)).max_by(by_surplus);
        let overloaded = capacity.keys().find(|zone| counts[*zone] < minimum(zone));
        // A transfer improves the balance only if the surpluses differ by more than one endpoint. The margin absorbs rounding.
        let gains = |zone: &&String| giver.is_some_and(|giver| surplus(giver) - surplus(zone) > 1.0 + 1e-6);
        let receiver = overloaded.or_else(|| capacity.keys().min_by(by_surplus).filter(gains));
        let Some((giver, receiver)) = giver.cloned().zip(receiver) else { return Some(zones) };

        zones.iter_mut().rfind(|zone| **zone == giver)?.clone_from(receiver);
        *counts.get_mut(&giver)? -= 1;
        *counts.get_mut(receiver)? += 1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::from_value;

    use super::*;

    fn node(zone: &str, cpu: &str, ready: &str) -> Arc<Node> {
        let status = json!({"allocatable": {"cpu": cpu}, "conditions": [{"type": "Ready", "status": ready}]});
        Arc::new(from_value(json!({"metadata": {"labels": {ZONE: zone}}, "status": status})).expect("a Node"))
    }

    /// The hinted zones of ready endpoints in `zones`, with `-` for none.
    fn hinted(zones: &str, nodes: &[Arc<Node>]) -> String {
        let metadata = json!({"annotations": {"service.kubernetes.io/topology-mode": "Auto"}});
        let service = from_value(json!({"metadata": metadata, "spec": {"trafficDistribution": "PreferSameZone"}}));
        let endpoint = |zone: char| json!({"addresses": [], "zone": zone, "conditions": {"ready": true}});
        let mut endpoints: Vec<Endpoint> = from_value(zones.chars().map(endpoint).collect()).expect("endpoints");

        add_hints(&service.expect("a Service"), endpoints.iter_mut(), &zone_capacity(nodes));

        let zone = |endpoint: Endpoint| Some(endpoint.hints?.for_zones?.pop()?.name);
        endpoints.into_iter().map(|endpoint| zone(endpoint).unwrap_or_else(|| "-".to_owned())).collect()
    }

    #[test]
    fn topology_aware_routing_follows_the_cpu_of_ready_nodes() {
        let nodes =
            [node("a", "2", "True"), node("a", "1000m", "True"), node("b", "1", "True"), node("c", "8", "False")];
        assert_eq!(hinted("aaab", &nodes), "aaab");
        assert_eq!(hinted("abbb", &nodes), "abaa");
        assert_eq!(hinted("aacb", &nodes), "aaab");
    }

    #[test]
    fn topology_aware_routing_needs_balanced_zones_and_labelled_nodes() {
        let [a, b] = ["a", "b"].map(|zone| node(zone, "1", "True"));
        assert_eq!(hinted("aab", &[a.clone(), b.clone()]), "---", "one endpoint would get half of the traffic");
        assert_eq!(hinted("aabb", &[a.clone(), b, node("", "1", "True")]), "----");
        assert_eq!(hinted("aabb", &[a]), "----");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(23), ..ProptestConfig::default() })]

        #[test]
        fn assignment_overloads_no_endpoint(cpus in vec(1_u8..16, 2..5), zones in vec(0_u8..5, 0..60)) {
            let capacity: ZoneCapacity = (0..).zip(&cpus).map(|(zone, cpu): (u8, _)| (zone.to_string(), f64::from(*cpu))).collect();
            let assigned = assign_zones(zones.iter().map(u8::to_string).collect(), &capacity);
            prop_assert!(assigned.is_some() || zones.len() < 6 * cpus.len());

            for (assigned, (zone, cpu)) in assigned.iter().flat_map(|assigned| capacity.iter().map(move |one| (assigned, one))) {
                let traffic = cpu / capacity.values().sum::<f64>() * zones.len() as f64;
                let endpoints = assigned.iter().filter(|assigned| *assigned == zone).count();
                prop_assert!(traffic <= endpoints as f64 * OVERLOAD_MAX + 1e-6);
            }
        }
    }
}
