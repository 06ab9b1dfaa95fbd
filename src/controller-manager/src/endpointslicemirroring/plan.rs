//! Computes the EndpointSlices that mirror the Endpoints of a Service without a selector.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use k8s_openapi::{
    api::{
        core::v1::{EndpointAddress, Endpoints, Service},
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    endpoints::plan::{LAST_CHANGE_TRIGGER_TIME, LEADER},
    endpointslice::plan::{MANAGED_BY, Plan, SERVICE_NAME, ports_key},
    framework::controller_ref,
};

/// This controller's value of the `managed-by` label.
pub const CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum mirrored addresses per subset.
pub const MAX_ADDRESSES: usize = 1000;

/// The writes of one reconcile, and counts of the addresses that cannot be mirrored.
#[derive(Debug, Default, PartialEq)]
pub struct MirrorPlan {
    /// The EndpointSlice writes.
    pub plan: Plan,
    /// Number of addresses that are not valid IPs.
    pub invalid: usize,
    /// Number of addresses beyond [`MAX_ADDRESSES`].
    pub skipped: usize,
}

/// Plans one reconcile.
pub fn plan(service: Option<&Service>, endpoints: Option<&Endpoints>, slices: &[Arc<EndpointSlice>]) -> MirrorPlan {
    let mut mirrored = MirrorPlan::default();
    let endpoints = endpoints.filter(|endpoints| is_mirrored(service, endpoints));
    let mut existing: BTreeMap<_, Vec<Arc<EndpointSlice>>> = BTreeMap::new();
    for slice in slices.iter().filter(|slice| slice.metadata.deletion_timestamp.is_none()) {
        let key = (slice.address_type.clone(), ports_key(slice.ports.as_deref().unwrap_or_default()));
        existing.entry(key).or_default().push(slice.clone());
    }

    for slice in endpoints.map(|endpoints| desired_slices(endpoints, &mut mirrored)).unwrap_or_default() {
        let key = (slice.address_type.clone(), ports_key(slice.ports.as_deref().unwrap_or_default()));
        let current = existing.get_mut(&key).and_then(Vec::pop);
        match current {
            None => mirrored.plan.create.push(slice),
            Some(current) if is_same(&current, &slice) => {}
            Some(current) => {
                let mut slice = slice;
                slice.metadata.generate_name.clone_from(&current.metadata.generate_name);
                slice.metadata.name.clone_from(&current.metadata.name);
                slice.metadata.resource_version.clone_from(&current.metadata.resource_version);
                mirrored.plan.update.push(slice);
            }
        }
    }

    mirrored.plan.delete.extend(existing.into_values().flatten());
    mirrored
}

fn is_mirrored(service: Option<&Service>, endpoints: &Endpoints) -> bool {
    let selects = |service: &Service| {
        service.spec.as_ref().and_then(|spec| spec.selector.as_ref()).is_some_and(|selector| !selector.is_empty())
    };
    let labels = endpoints.metadata.labels.as_ref();
    let skip = labels.and_then(|labels| labels.get(SKIP_MIRROR)).is_some_and(|value| value == "true");
    let is_leader_lock =
        endpoints.metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(LEADER));
    service.is_some_and(|service| !selects(service)) && !skip && !is_leader_lock
}

fn is_same(current: &EndpointSlice, desired: &EndpointSlice) -> bool {
    let annotations = |slice: &EndpointSlice| slice.metadata.annotations.clone().unwrap_or_default();
    current.endpoints == desired.endpoints
        && current.metadata.labels == desired.metadata.labels
        && current.metadata.owner_references == desired.metadata.owner_references
        && annotations(current) == annotations(desired)
}

fn desired_slices(endpoints: &Endpoints, mirrored: &mut MirrorPlan) -> Vec<EndpointSlice> {
    let mut slices: BTreeMap<_, EndpointSlice> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports: Vec<EndpointPort> = subset.ports.iter().flatten().map(port).collect();
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let not_ready = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));
        let mut capacity = MAX_ADDRESSES;
        for (address, ready) in ready.chain(not_ready) {
            if capacity == 0 {
                mirrored.skipped += 1;
                continue;
            }

            let Ok(ip) = address.ip.parse::<IpAddr>() else {
                mirrored.invalid += 1;
                continue;
            };
            let address_type = if ip.is_ipv6() { "IPv6" } else { "IPv4" };
            let slice = slices
                .entry((address_type, ports_key(&ports)))
                .or_insert_with(|| new_slice(endpoints, address_type, ports.clone()));
            let endpoint = endpoint(address, ready);
            let entries = slice.endpoints.get_or_insert_default();
            if !entries.contains(&endpoint) {
                entries.push(endpoint);
                capacity -= 1;
            }
        }
    }

    slices.into_values().collect()
}

fn port(port: &k8s_openapi::api::core::v1::EndpointPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
        app_protocol: port.app_protocol.clone(),
    }
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.clone().filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn new_slice(endpoints: &Endpoints, address_type: &str, ports: Vec<EndpointPort>) -> EndpointSlice {
    let name = endpoints.metadata.name.clone().unwrap_or_default();
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name.clone());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.to_owned());
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    let dropped = BTreeSet::from([LAST_CHANGE_TRIGGER_TIME, LAST_APPLIED]);
    annotations.retain(|key, _| !dropped.contains(key.as_str()));

    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: endpoints.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: (!annotations.is_empty()).then_some(annotations),
            owner_references: Some(vec![controller_ref(endpoints)]),
            ..ObjectMeta::default()
        },
        address_type: address_type.to_owned(),
        endpoints: Some(Vec::new()),
        ports: Some(ports),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn endpoints(subsets: &serde_json::Value) -> Endpoints {
        let meta = json!({"name": "bare", "namespace": "n", "uid": "e", "annotations": {"a": "1", LAST_APPLIED: "{}"}});
        serde_json::from_value(json!({"metadata": meta, "subsets": subsets})).expect("endpoints")
    }

    fn service(selector: &serde_json::Value) -> Service {
        let object = json!({"metadata": {"name": "bare", "namespace": "n"}, "spec": {"selector": selector}});
        serde_json::from_value(object).expect("a service")
    }

    #[test]
    fn addresses_are_mirrored_by_family_and_ports() {
        let source = endpoints(&json!([{"addresses": [{"ip": "10.7.0.1"}, {"ip": "fd00::1"}, {"ip": "x"}],
            "notReadyAddresses": [{"ip": "10.7.0.2"}], "ports": [{"port": 80}]}]));
        let bare = service(&serde_json::Value::Null);
        let mirrored = plan(Some(&bare), Some(&source), &[]);
        let slices = json!(mirrored.plan.create);
        assert_eq!(slices.as_array().map(Vec::len), Some(2));
        assert_eq!(mirrored.invalid, 1);

        let ready: Vec<_> = slices[0]["endpoints"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|endpoint| endpoint["conditions"].clone())
            .collect();
        assert_eq!(ready, [json!({"ready": true}), json!({"ready": false})]);
        assert_eq!(slices[0]["metadata"]["annotations"], json!({"a": "1"}));

        let current: Vec<_> = mirrored.plan.create.into_iter().map(Arc::new).collect();
        assert!(plan(Some(&bare), Some(&source), &current).plan.is_empty(), "up-to-date slices need no write");

        let selecting = service(&json!({"app": "w"}));
        for (service, endpoints) in [(Some(&selecting), Some(&source)), (None, Some(&source)), (Some(&bare), None)] {
            assert_eq!(
                plan(service, endpoints, &current).plan.delete.len(),
                2,
                "slices are deleted when mirroring stops"
            );
        }
    }
}
