//! Computes a Service's EndpointSlices from the Service, its Pods and its existing slices.
//!
//! Endpoints stay in their current slice where possible, because every changed slice is sent to every node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use apimachinery::meta;
use k8s_openapi::{
    api::{
        core::v1::{Pod, Service},
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::hints::{ZoneCapacity, add_hints};
use crate::{
    endpoints::plan::{self as endpoints, HEADLESS, LAST_CHANGE_TRIGGER_TIME},
    framework::controller_ref,
};

/// The label that names a slice's Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label that names the controller managing a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// This controller's value of [`MANAGED_BY`].
pub const CONTROLLER: &str = "endpointslice-controller.k8s.io";
/// Maximum endpoints per slice.
pub const MAX_ENDPOINTS: usize = 100;

/// The writes of one reconcile, in order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Slices to create.
    pub create: Vec<EndpointSlice>,
    /// Slices to replace.
    pub update: Vec<EndpointSlice>,
    /// Slices to delete.
    pub delete: Vec<Arc<EndpointSlice>>,
}

impl Plan {
    /// Returns whether the slices are already up to date.
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.update.is_empty() && self.delete.is_empty()
    }
}

/// Plans one reconcile. `zone` maps a node name to `None` if the node is unknown, and otherwise to its optional zone.
pub fn plan(
    service: &Service,
    pods: &[Arc<Pod>],
    slices: &[Arc<EndpointSlice>],
    zone: impl Fn(&str) -> Option<Option<String>>,
    capacity: &ZoneCapacity,
) -> Plan {
    let mut plan = Plan::default();
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.clone()).unwrap_or_default();
    let types: BTreeSet<&str> = match families.as_slice() {
        [] => BTreeSet::from(["IPv4"]),
        families => families.iter().map(String::as_str).collect(),
    };

    let slices: Vec<_> = slices.iter().filter(|slice| slice.metadata.deletion_timestamp.is_none()).cloned().collect();
    plan.delete.extend(slices.iter().filter(|slice| !types.contains(slice.address_type.as_str())).cloned());
    for address_type in types {
        let slices_of_type: Vec<_> =
            slices.iter().filter(|slice| slice.address_type == address_type).cloned().collect();
        plan_address_type(&mut plan, service, pods, &slices_of_type, address_type, &zone, capacity);
    }

    let selected: Vec<&Pod> = pods.iter().map(|pod| &**pod).collect();
    if let Some(time) = endpoints::trigger_time(service, &selected) {
        for slice in plan.create.iter_mut().chain(&mut plan.update) {
            let annotations = slice.metadata.annotations.get_or_insert_default();
            annotations.insert(LAST_CHANGE_TRIGGER_TIME.to_owned(), meta::time(time));
        }
    }

    if service.metadata.deletion_timestamp.is_some() {
        // The garbage collector is deleting its slices.
        plan.create.clear();
    }
    plan
}

/// A set of ports. Only endpoints with the same ports can share a slice.
type Ports = BTreeSet<(Option<String>, Option<i32>, Option<String>, Option<String>)>;

/// Returns an order-independent key for a slice's ports.
pub fn ports_key(ports: &[EndpointPort]) -> Ports {
    ports.iter().map(|port| (port.name.clone(), port.port, port.protocol.clone(), port.app_protocol.clone())).collect()
}

/// The addresses, hostname and target that identify an endpoint, regardless of its conditions.
type Identity = (Vec<String>, Option<String>, Option<(String, String)>);

fn identity(endpoint: &Endpoint) -> Identity {
    let target = endpoint.target_ref.as_ref();
    let target =
        target.map(|target| (target.namespace.clone().unwrap_or_default(), target.name.clone().unwrap_or_default()));
    (endpoint.addresses.clone(), endpoint.hostname.clone(), target)
}

/// The desired endpoints for one set of ports.
#[derive(Default)]
struct DesiredEndpoints {
    ports: Vec<EndpointPort>,
    endpoints: BTreeMap<Identity, Endpoint>,
}

fn plan_address_type(
    plan: &mut Plan,
    service: &Service,
    pods: &[Arc<Pod>],
    slices: &[Arc<EndpointSlice>],
    address_type: &str,
    zone: &impl Fn(&str) -> Option<Option<String>>,
    capacity: &ZoneCapacity,
) {
    let publish = service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses).unwrap_or_default();
    let mut desired: BTreeMap<Ports, DesiredEndpoints> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| endpoints::has_endpoint(pod, true)) {
        let ports = ports(service, pod);
        let for_ports = desired
            .entry(ports_key(&ports))
            .or_insert_with(|| DesiredEndpoints { ports, ..DesiredEndpoints::default() });
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default();
        let zone = match zone(node) {
            // The node is not cached yet or was deleted. The Service is requeued when a node appears.
            None if !publish => continue,
            found => found.flatten(),
        };
        if let Some(endpoint) = endpoint(service, pod, address_type, zone, publish) {
            for_ports.endpoints.insert(identity(&endpoint), endpoint);
        }
    }

    add_hints(service, desired.values_mut().flat_map(|desired| desired.endpoints.values_mut()), capacity);
    let (mut create, mut update, mut delete) = (Vec::new(), Vec::new(), Vec::new());
    let mut existing: BTreeMap<Ports, Vec<Arc<EndpointSlice>>> = BTreeMap::new();
    for slice in slices {
        if owned_by(slice, service) {
            existing.entry(ports_key(slice.ports.as_deref().unwrap_or_default())).or_default().push(slice.clone());
        } else {
            delete.push(slice.clone());
        }
    }

    for (key, desired) in desired {
        let slices = existing.remove(&key).unwrap_or_default();
        distribute(service, address_type, &slices, desired, &mut create, &mut update, &mut delete);
    }
    delete.extend(existing.into_values().flatten());

    // A Service without endpoints keeps an empty placeholder slice.
    if delete.len() == slices.len() && create.is_empty() {
        let placeholder = new_slice(service, address_type, Vec::new());
        match delete.as_slice() {
            [only] if is_same_placeholder(only, &placeholder) => delete.clear(),
            _ => create.push(placeholder),
        }
    }

    // Turn each pair of a delete and a create into one update.
    delete.retain(|slice| {
        if !owned_by(slice, service) {
            return true;
        }
        let Some(mut reused) = create.pop() else { return true };
        reused.metadata.name.clone_from(&slice.metadata.name);
        reused.metadata.resource_version.clone_from(&slice.metadata.resource_version);
        update.push(reused);
        false
    });

    plan.create.extend(create);
    plan.update.extend(update);
    plan.delete.extend(delete);
}

/// Distributes the endpoints for one set of ports over existing and new slices.
fn distribute(
    service: &Service,
    address_type: &str,
    slices: &[Arc<EndpointSlice>],
    mut desired: DesiredEndpoints,
    create: &mut Vec<EndpointSlice>,
    update: &mut Vec<EndpointSlice>,
    delete: &mut Vec<Arc<EndpointSlice>>,
) {
    let (mut changed, mut unchanged) = (Vec::new(), Vec::new());
    for slice in slices {
        let (mut retained, mut differs) = (Vec::new(), false);
        for endpoint in endpoints_of(slice) {
            if let Some(updated) = desired.endpoints.remove(&identity(endpoint)) {
                differs |= updated != *endpoint;
                retained.push(updated);
            }
        }

        let labels = labels(service);
        if retained.is_empty() && !endpoints_of(slice).is_empty() {
            delete.push(slice.clone());
        } else if differs
            || retained.len() != endpoints_of(slice).len()
            || slice.metadata.labels.as_ref() != Some(&labels)
        {
            let mut slice = EndpointSlice::clone(slice);
            slice.metadata.labels = Some(labels);
            slice.endpoints = Some(retained);
            changed.push(slice);
        } else {
            unchanged.push(slice);
        }
    }

    let mut unplaced = desired.endpoints.into_values();
    // Fill the fullest slices first, to keep the number of partly filled slices low.
    changed.sort_by_key(|slice| std::cmp::Reverse(endpoints_of(slice).len()));
    changed.iter_mut().for_each(|slice| fill_slice(slice, &mut unplaced));

    while unplaced.len() > 0 {
        let fits = |slice: &Arc<EndpointSlice>| endpoints_of(slice).len() + unplaced.len() <= MAX_ENDPOINTS;
        let fullest = (0..unchanged.len())
            .filter(|index| fits(unchanged[*index]))
            .max_by_key(|index| endpoints_of(unchanged[*index]).len());
        let mut slice = match fullest {
            Some(index) if unplaced.len() < MAX_ENDPOINTS => EndpointSlice::clone(unchanged.swap_remove(index)),
            _ => new_slice(service, address_type, desired.ports.clone()),
        };
        fill_slice(&mut slice, &mut unplaced);
        if slice.metadata.name.is_some() { changed.push(slice) } else { create.push(slice) }
    }

    update.extend(changed);
}

/// Returns a slice's endpoints.
pub fn endpoints_of(slice: &EndpointSlice) -> &[Endpoint] {
    slice.endpoints.as_deref().unwrap_or_default()
}

/// Moves endpoints into a slice until it is full.
fn fill_slice(slice: &mut EndpointSlice, from: &mut impl Iterator<Item = Endpoint>) {
    let endpoints = slice.endpoints.get_or_insert_default();
    let capacity = MAX_ENDPOINTS.saturating_sub(endpoints.len());
    endpoints.extend(from.take(capacity));
}

fn owned_by(slice: &EndpointSlice, service: &Service) -> bool {
    let owners = slice.metadata.owner_references.as_deref().unwrap_or_default();
    owners.iter().any(|owner| Some(&owner.uid) == service.metadata.uid.as_ref() && owner.kind == "Service")
}

fn is_same_placeholder(slice: &EndpointSlice, placeholder: &EndpointSlice) -> bool {
    endpoints_of(slice).is_empty()
        && slice.ports.as_ref().is_none_or(Vec::is_empty)
        && slice.metadata.labels == placeholder.metadata.labels
        && slice.metadata.owner_references == placeholder.metadata.owner_references
}

fn new_slice(service: &Service, address_type: &str, ports: Vec<EndpointPort>) -> EndpointSlice {
    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: service.metadata.name.as_ref().map(|name| format!("{name}-")),
            namespace: service.metadata.namespace.clone(),
            labels: Some(labels(service)),
            owner_references: Some(vec![controller_ref(service)]),
            ..ObjectMeta::default()
        },
        address_type: address_type.to_owned(),
        endpoints: Some(Vec::new()),
        ports: Some(ports),
    }
}

/// Returns a slice's labels: those of the Service, plus the service-name, managed-by and headless labels.
fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if !endpoints::has_cluster_ip(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(SERVICE_NAME.to_owned(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.to_owned());
    labels
}

fn ports(service: &Service, pod: &Pod) -> Vec<EndpointPort> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let number = |port| endpoints::find_port(pod, port);
    ports
        .filter_map(|port| {
            Some(EndpointPort {
                name: Some(port.name.clone().unwrap_or_default()),
                port: Some(number(port)?),
                protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
                app_protocol: port.app_protocol.clone(),
            })
        })
        .collect()
}

fn endpoint(service: &Service, pod: &Pod, address_type: &str, zone: Option<String>, publish: bool) -> Option<Endpoint> {
    let is_ipv6 = address_type == "IPv6";
    let addresses: Vec<String> =
        endpoints::addresses(pod).filter(|address| address.contains(':') == is_ipv6).map(str::to_owned).collect();
    let (serving, terminating) = (crate::pods::is_ready(pod), pod.metadata.deletion_timestamp.is_some());
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    (!addresses.is_empty()).then(|| Endpoint {
        addresses,
        conditions: Some(EndpointConditions {
            ready: Some(publish || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: endpoints::hostname(pod, service).map(str::to_owned),
        node_name: node.filter(|node| !node.is_empty()),
        target_ref: Some(endpoints::target(pod)),
        zone,
        ..Endpoint::default()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    const NO_ZONES: ZoneCapacity = ZoneCapacity::new();

    fn service(spec: Value) -> Service {
        let meta = json!({"name": "svc", "namespace": "n", "uid": "s"});
        serde_json::from_value(json!({"metadata": meta, "spec": spec})).expect("a service")
    }

    fn plain() -> Service {
        service(
            json!({"clusterIP": "10.0.0.1", "selector": {"app": "w"}, "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]}),
        )
    }

    fn pod(number: usize, ready: bool) -> Arc<Pod> {
        let ip = format!("10.1.{}.{}", number / 250, number % 250 + 1);
        let ready = if ready { "True" } else { "False" };
        Arc::new(
            serde_json::from_value(json!({
                "metadata": {"name": format!("p{number}"), "namespace": "n", "uid": format!("u{number}")},
                "spec": {"nodeName": "node", "containers": []},
                "status": {"podIP": ip, "podIPs": [{"ip": ip}], "conditions": [{"type": "Ready", "status": ready}]},
            }))
            .expect("a pod"),
        )
    }

    fn in_z1(_: &str) -> Option<Option<String>> {
        Some(Some("z1".to_owned()))
    }

    /// Applies a plan as the API server would.
    fn apply(plan: &Plan, mut slices: Vec<Arc<EndpointSlice>>, names: &mut usize) -> Vec<Arc<EndpointSlice>> {
        slices.retain(|slice| !plan.delete.contains(slice));
        for update in &plan.update {
            let index = slices
                .iter()
                .position(|slice| slice.metadata.name == update.metadata.name)
                .expect("updated slice exists");
            slices[index] = Arc::new(update.clone());
        }

        for create in &plan.create {
            let mut slice = create.clone();
            *names += 1;
            slice.metadata.name = Some(format!("svc-{names}"));
            slices.push(Arc::new(slice));
        }
        slices
    }

    #[test]
    fn conditions_distinguish_ready_serving_and_terminating() {
        let mut terminating = Pod::clone(&pod(1, true));
        terminating.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).ok();

        let cases = [
            (plain(), Arc::new(terminating), json!({"ready": false, "serving": true, "terminating": true})),
            (plain(), pod(1, true), json!({"ready": true, "serving": true, "terminating": false})),
            (
                service(json!({"clusterIP": "10.0.0.1", "publishNotReadyAddresses": true, "ports": [{"port": 80}]})),
                pod(1, false),
                json!({"ready": true, "serving": false, "terminating": false}),
            ),
        ];

        for (service, pod, conditions) in cases {
            let plan = plan(&service, &[pod], &[], in_z1, &NO_ZONES);
            let endpoint = serde_json::to_value(&endpoints_of(&plan.create[0])[0]).expect("JSON");
            assert_eq!(endpoint["conditions"], conditions);
            assert_eq!((&endpoint["zone"], &endpoint["nodeName"]), (&json!("z1"), &json!("node")));
        }
    }

    #[test]
    fn service_without_endpoints_keeps_placeholder_slice() {
        let first = plan(&plain(), &[], &[], in_z1, &NO_ZONES);
        assert!(endpoints_of(&first.create[0]).is_empty());
        let slices = apply(&first, Vec::new(), &mut 0);
        assert!(plan(&plain(), &[], &slices, in_z1, &NO_ZONES).is_empty());
        let filled = plan(&plain(), &[pod(1, true)], &slices, in_z1, &NO_ZONES);
        assert_eq!(
            (filled.create.len(), filled.update.len(), filled.delete.len()),
            (0, 1, 0),
            "the placeholder is reused"
        );
    }

    #[test]
    fn pod_on_unknown_node_is_skipped() {
        let plan = plan(&plain(), &[pod(1, true)], &[], |_| None, &NO_ZONES);
        assert!(endpoints_of(&plan.create[0]).is_empty());
    }

    #[test]
    fn traffic_distribution_sets_hints_on_ready_endpoints() {
        let spec = json!({"clusterIP": "10.0.0.1", "trafficDistribution": "PreferSameNode", "ports": [{"port": 80}]});
        let plan = plan(&service(spec), &[pod(1, true), pod(2, false)], &[], in_z1, &NO_ZONES);
        let hints: Vec<_> = endpoints_of(&plan.create[0]).iter().map(|endpoint| json!(endpoint.hints)).collect();
        assert_eq!(hints, [json!({"forZones": [{"name": "z1"}], "forNodes": [{"name": "node"}]}), Value::Null]);
    }

    proptest! {
        /// After any sequence of Pod changes, each Pod is in exactly one slice, no slice is overfull, and no writes
        /// remain.
        #[test]
        fn slices_contain_each_pod_once(rounds in prop::collection::vec(prop::collection::btree_map(0usize..400, any::<bool>(), 0..300), 1..5)) {
            let (mut slices, mut names) = (Vec::new(), 0);
            for pods in rounds {
                let pods: Vec<_> = pods.into_iter().map(|(number, ready)| pod(number, ready)).collect();
                slices = apply(&plan(&plain(), &pods, &slices, in_z1, &NO_ZONES), slices, &mut names);
                let mut all: Vec<_> = slices.iter().flat_map(|slice| endpoints_of(slice).iter().map(identity)).collect();
                all.sort();
                let before = all.len();
                all.dedup();
                prop_assert_eq!((all.len(), before), (pods.len(), pods.len()));
                prop_assert!(slices.iter().all(|slice| endpoints_of(slice).len() <= MAX_ENDPOINTS));
                prop_assert!(plan(&plain(), &pods, &slices, in_z1, &NO_ZONES).is_empty());
            }
        }
    }
}
