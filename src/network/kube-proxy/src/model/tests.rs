use apimachinery::cidr;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use serde_json::{Value, json};

use super::*;
use crate::proxy::WatchEvent;
use crate::tests::{
    deltas,
    generators::{self, Change, NODE_IP, ZONE},
    objects::{NODE, draining, local, remote, service, slice, starting, with_built_in_ingress, with_ingress},
};

const CLUSTER_IP: &str = "10.96.0.9:80";
const NODE_PORT: &str = "0.0.0.0:30080";
const LOCALHOST: &str = "127.0.0.1:80";

fn node(datapath: Datapath) -> LocalNode {
    LocalNode {
        name: NODE.to_owned(),
        ip: NODE_IP.parse().expect("an IP"),
        reported_ip: None,
        external_ips: vec![[203, 0, 113, 1].into()],
        zone: Some(ZONE.to_owned()),
        datapath,
        outages: Default::default(),
    }
}

/// A LoadBalancer Service with one TCP port, and with `fields` added to its spec.
fn web(fields: Value) -> Service {
    let ports = json!([{"name": "TCP", "port": 80, "nodePort": 30080}]);
    let mut spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": ports});
    fields.as_object().into_iter().flatten().for_each(|(name, value)| spec[name] = value.clone());
    service("web", spec)
}

/// The frontends by address.
fn frontends_in(datapath: Datapath, service: &Service, endpoints: &[Value]) -> BTreeMap<String, Frontend> {
    let frontends = service::frontends(
        service,
        &[&Slice::new(&slice("web", 8080, endpoints), NODE)],
        &node(datapath),
        Activation::Disabled,
    );
    frontends.into_iter().map(|frontend| (frontend.key.address.to_string(), frontend)).collect()
}

fn frontends(service: &Service, endpoints: &[Value]) -> BTreeMap<String, Frontend> {
    frontends_in(Datapath::Kernel, service, endpoints)
}

fn addresses(service: &Service) -> Vec<String> {
    frontends(service, &[]).into_keys().collect()
}

fn ips(action: &Action) -> Vec<String> {
    action.endpoints().iter().map(|endpoint| endpoint.address.ip().to_string()).collect()
}

fn cluster_action(endpoints: &[Value]) -> Action {
    frontends(&web(json!({})), endpoints)[CLUSTER_IP].internal.clone()
}

fn synced_model(node_local: &[NodeLocalEndpoint]) -> Model {
    let mut model = Model::new(node(Datapath::Kernel), node_local);
    model.apply_service(deltas::empty_list());
    model.apply_slice(deltas::empty_list());
    model
}

fn changed_frontends(model: &mut Model) -> BTreeMap<String, Option<Arc<Frontend>>> {
    let changes = model.take_changes().expect("the model is synced");
    changes.frontends.into_iter().map(|(key, frontend)| (key.address.to_string(), frontend)).collect()
}

#[test]
fn node_ports_use_the_node_ip_only_in_userspace() {
    assert_eq!(addresses(&web(json!({}))), [NODE_PORT, CLUSTER_IP]);
    assert!(frontends_in(Datapath::Userspace, &web(json!({})), &[]).contains_key("192.168.10.1:30080"));
}

#[test]
fn unreachable_endpoints_are_dropped_unless_they_are_the_last() {
    let outage = ("10.32.1.0/24".parse().expect("a CIDR"), node_peers::Outage::Unreachable);
    let node = LocalNode { outages: [outage].into_iter().collect(), ..node(Datapath::Kernel) };
    let selected = |endpoints: &[Value]| {
        let slice = Slice::new(&slice("web", 8080, endpoints), NODE);
        ips(&service::frontends(&web(json!({})), &[&slice], &node, Activation::Disabled)[0].internal)
    };

    assert_eq!(selected(&[remote("10.32.1.5"), remote("10.32.2.5")]), ["10.32.2.5"]);
    assert_eq!(selected(&[remote("10.32.1.5"), starting(remote("10.32.2.5"))]), ["10.32.1.5"]);
}

#[test]
fn headless_external_name_and_delegated_services_have_no_frontends() {
    let mut delegated = web(json!({}));
    delegated.metadata.labels = Some([("service.kubernetes.io/service-proxy-name".into(), "other".into())].into());

    for service in [web(json!({"clusterIP": "None"})), web(json!({"type": "ExternalName"})), delegated] {
        assert!(addresses(&service).is_empty(), "{service:?}");
    }
}

#[test]
fn terminating_endpoints_serve_only_when_none_is_ready() {
    assert_eq!(ips(&cluster_action(&[draining(local("10.32.0.5"))])), ["10.32.0.5"]);
    assert_eq!(ips(&cluster_action(&[draining(local("10.32.0.5")), remote("10.32.1.5")])), ["10.32.1.5"]);
}

#[test]
fn only_tcp_is_held_for_a_starting_endpoint() {
    let endpoints = [starting(local("10.32.0.5"))];
    let udp = web(json!({"ports": [{"name": "UDP", "protocol": "UDP", "port": 80}]}));

    assert_eq!(cluster_action(&endpoints), Action::Hold);
    assert_eq!(frontends(&udp, &endpoints)[CLUSTER_IP].internal, Action::Reject);
    assert_eq!(cluster_action(&[]), Action::Reject);
}

#[test]
fn internal_policy_applies_only_to_the_cluster_ip() {
    let frontends = frontends(&web(json!({"internalTrafficPolicy": "Local"})), &[remote("10.32.1.5")]);

    assert_eq!(frontends[CLUSTER_IP].internal, Action::Drop);
    assert_eq!(ips(frontends[NODE_PORT].action(ClientKind::External)), ["10.32.1.5"]);
}

#[test]
fn external_policy_applies_only_to_external_clients() {
    let service = web(json!({"externalTrafficPolicy": "Local"}));
    let frontends = frontends(&service, &[draining(local("10.32.0.5")), remote("10.32.1.5")]);

    assert_eq!(ips(frontends[NODE_PORT].action(ClientKind::External)), ["10.32.0.5"]);
    assert_eq!(ips(frontends[NODE_PORT].action(ClientKind::Internal)), ["10.32.1.5"]);
    assert_eq!(ips(frontends[CLUSTER_IP].action(ClientKind::External)), ["10.32.1.5"]);
}

#[test]
fn hints_apply_if_they_are_complete_and_one_matches() {
    let selected = |hints: [(Option<&str>, Option<&str>); 2]| {
        let names = |name: Option<&str>| name.map(|name| [json!({"name": name})]);
        let endpoint = |index: usize| {
            let (node, zone) = hints[index];
            json!({"addresses": [format!("10.32.0.{index}")], "hints": {"forNodes": names(node), "forZones": names(zone)}})
        };
        ips(&cluster_action(&[endpoint(0), endpoint(1)]))
    };
    let here = Some(NODE);
    let there = Some("there");
    let east = Some(ZONE);
    let west = Some("west");

    assert_eq!(selected([(None, west), (None, east)]), ["10.32.0.1"]);
    assert_eq!(selected([(here, west), (there, east)]), ["10.32.0.0"], "node hints come first");
    assert_eq!(selected([(there, west), (there, east)]), ["10.32.0.1"], "no node hint matches");
    assert_eq!(selected([(here, west), (None, east)]), ["10.32.0.1"], "node hints are incomplete");
    assert_eq!(selected([(None, None), (None, east)]).len(), 2, "zone hints are incomplete");
    assert_eq!(selected([(None, west), (None, west)]).len(), 2, "no zone hint matches");
}

#[test]
fn built_in_load_balancer_needs_this_node_and_the_port_in_its_status() {
    let service = |ip, port| with_built_in_ingress(web(json!({})), &[ip], port);

    assert_eq!(addresses(&service(NODE_IP, 80)), [NODE_PORT, CLUSTER_IP, LOCALHOST, "192.168.10.1:80"]);
    assert_eq!(addresses(&service("192.168.10.2", 80)), [NODE_PORT, CLUSTER_IP]);
    assert_eq!(addresses(&service(NODE_IP, 81)), [NODE_PORT, CLUSTER_IP]);
}

#[test]
fn node_that_is_listed_by_its_previous_ip_serves_its_current_one() {
    let mut model = synced_model(&[]);
    model.apply_service(deltas::service_applied(with_built_in_ingress(web(json!({})), &["192.168.10.9"], 80)));
    changed_frontends(&mut model);

    model.set_reported_ip(Some([192, 168, 10, 9].into()));

    assert_eq!(changed_frontends(&mut model).into_keys().collect::<Vec<_>>(), [LOCALHOST, "192.168.10.1:80"]);
}

#[test]
fn node_that_is_listed_by_its_external_ip_also_serves_its_node_ip() {
    let service = with_built_in_ingress(web(json!({})), &["203.0.113.1", "203.0.113.2"], 80);
    assert_eq!(addresses(&service), [NODE_PORT, CLUSTER_IP, LOCALHOST, "192.168.10.1:80", "203.0.113.1:80"]);
}

#[test]
fn slice_that_is_labelled_as_headless_is_ignored() {
    let mut slice = slice("web", 8080, &[local("10.32.0.5")]);
    assert!(slice_entry(&slice, NODE).is_some());

    slice.labels_mut().insert(HEADLESS_LABEL.to_owned(), String::new());
    assert!(slice_entry(&slice, NODE).is_none());
}

#[test]
fn only_virtual_load_balancer_ips_are_intercepted() {
    let ingress = json!([
        {"ip": "192.0.2.1"}, {"ip": "192.0.2.2", "ipMode": "VIP"}, {"ip": "192.0.2.3", "ipMode": "Proxy"},
        {"hostname": "example.com"}, {"ip": "0.0.0.0"}, {"ip": "2001:db8::1"},
    ]);
    assert_eq!(
        addresses(&with_ingress(web(json!({})), ingress)),
        [NODE_PORT, CLUSTER_IP, "192.0.2.1:80", "192.0.2.2:80"]
    );
}

#[test]
fn userspace_leaves_the_node_ip_to_another_load_balancer() {
    let service = with_ingress(web(json!({})), json!([{"ip": NODE_IP}]));
    assert!(!frontends_in(Datapath::Userspace, &service, &[]).contains_key("192.168.10.1:80"));
}

#[test]
fn source_ranges_apply_only_to_the_load_balancer() {
    let service = web(json!({"loadBalancerSourceRanges": ["192.168.0.0/16"], "externalIPs": ["192.0.2.2"]}));
    let frontends = frontends(&with_ingress(service, json!([{"ip": "192.0.2.1"}])), &[]);

    let allowed = ["192.168.0.0/16", "192.0.2.1/32"].map(|range| cidr::parse(range).expect("a CIDR"));
    assert_eq!(frontends["192.0.2.1:80"].source_ranges.cidrs(), Some(&allowed[..]));
    for address in [CLUSTER_IP, NODE_PORT, "192.0.2.2:80"] {
        assert_eq!(frontends[address].source_ranges.cidrs(), None, "{address}");
    }
}

#[test]
fn health_check_counts_ready_local_pods() {
    let endpoints = [local("10.32.0.5"), draining(local("10.32.0.6")), remote("10.32.1.5")];
    let service = web(json!({"healthCheckNodePort": 31000, "ports": crate::tests::objects::ports(80, 0)}));
    assert_eq!(frontends(&service, &endpoints)["0.0.0.0:31000"].kind, FrontendKind::HealthCheck { local_endpoints: 1 });
}

#[test]
fn nothing_changes_before_both_lists_are_complete() {
    let mut model = Model::new(node(Datapath::Kernel), &[]);
    model.apply_service(deltas::service_listed(web(json!({}))));
    assert_eq!(model.take_changes(), None);

    model.apply_slice(deltas::empty_list());
    assert_eq!(changed_frontends(&mut model).len(), 2);
}

#[test]
fn relist_changes_only_the_services_that_it_does_not_return() {
    let mut model = synced_model(&[]);
    model.apply_service(deltas::service_applied(web(json!({}))));
    model.take_changes();

    model.apply_service(deltas::service_listed(web(json!({}))));
    assert_eq!(model.take_changes(), Some(Changes::default()));
    model.apply_service(deltas::empty_list());
    assert_eq!(changed_frontends(&mut model).into_values().collect::<Vec<_>>(), [None, None]);
}

#[test]
fn external_ip_cannot_take_a_cluster_ip() {
    let mut model = synced_model(&[]);
    let spec = json!({"clusterIP": "10.96.0.8", "externalIPs": ["10.96.0.9"], "ports": [{"port": 80}]});
    model.apply_service(deltas::service_applied(service("other", spec)));
    model.apply_service(deltas::service_applied(web(json!({}))));
    let owner = |model: &mut Model| Some(changed_frontends(model)[CLUSTER_IP].as_ref()?.service.name.clone());
    assert_eq!(owner(&mut model).as_deref(), Some("web"));

    model.apply_service(deltas::service_deleted(web(json!({}))));
    assert_eq!(owner(&mut model).as_deref(), Some("other"));
}

#[test]
fn node_local_endpoint_overrides_a_service() {
    let [service, target] = [CLUSTER_IP, "169.254.1.1:5353"].map(|text| text.parse().expect("a socket address"));
    let mut model = synced_model(&[NodeLocalEndpoint { protocol: Protocol::Tcp, service, target }]);
    assert_eq!(ips(&changed_frontends(&mut model)[CLUSTER_IP].as_ref().expect("a frontend").internal), ["169.254.1.1"]);

    for delta in [deltas::service_applied, deltas::service_deleted] {
        model.apply_service(delta(web(json!({}))));
        assert!(!changed_frontends(&mut model).contains_key(CLUSTER_IP));
    }
}

fn apply(model: &mut Model, change: Change) {
    match change.into_event() {
        WatchEvent::Service(delta) => model.apply_service(delta),
        WatchEvent::Slice(delta) => model.apply_slice(delta),
        WatchEvent::Node(_) | WatchEvent::Outages(_) => unreachable!("no change is to a Node"),
    }
}

/// Applies changes to a copy of the state, and checks that each is a real change.
fn accumulate<K: Ord, V: PartialEq + Clone>(state: &mut BTreeMap<K, Option<V>>, changes: BTreeMap<K, Option<V>>) {
    for (key, value) in changes {
        assert!(state.insert(key, value.clone()).flatten() != value);
    }
    state.retain(|_, value| value.is_some());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(23), ..ProptestConfig::default() })]

    #[test]
    fn incremental_changes_add_up_to_a_fresh_list(batches in vec(vec(generators::change(), 1..4), 0..10)) {
        let mut model = synced_model(&[]);
        let mut state = Changes::default();
        let mut services = BTreeMap::new();
        let mut slices = BTreeMap::new();
        for batch in batches {
            for change in batch {
                match &change {
                    Change::ApplyService(one) | Change::DeleteService(one) => services.insert(one.metadata.name.clone(), change.clone()),
                    Change::ApplySlice(one) | Change::DeleteSlice(one) => slices.insert(one.metadata.name.clone(), change.clone()),
                };
                apply(&mut model, change);
            }
            let changes = model.take_changes().expect("the model is synced");
            accumulate(&mut state.frontends, changes.frontends);
            accumulate(&mut state.cluster_ips, changes.cluster_ips);
            accumulate(&mut state.activations, changes.activations);
        }

        let mut fresh = synced_model(&[]);
        slices.into_values().chain(services.into_values()).for_each(|last_change| apply(&mut fresh, last_change));
        prop_assert_eq!(fresh.take_changes(), Some(state));
    }

    #[test]
    fn forwarding_respects_family_readiness_and_policy(service in generators::service(), slice in generators::slice()) {
        let is_api_server = service.metadata.name.as_deref() == Some("kubernetes");
        let is_internal_local = service.spec.as_ref().and_then(|spec| spec.internal_traffic_policy.as_deref()) == Some("Local");

        for frontend in service::frontends(&service, &[&Slice::new(&slice, NODE)], &node(Datapath::Kernel), Activation::Disabled) {
            let serving: BTreeSet<IpAddr> = slice.endpoints.iter().flatten()
                .filter(|endpoint| endpoint.conditions.as_ref().is_some_and(|conditions| conditions.serving == Some(true)))
                .map(|endpoint| endpoint.addresses[0].as_str())
                .filter(|ip| ip.starts_with("10.") || ip.starts_with("fd00") || (is_api_server && ip.starts_with("127.")))
                .map(|ip| ip.parse().expect("an IP"))
                .filter(|ip: &IpAddr| ip.is_ipv4() == frontend.key.address.is_ipv4())
                .collect();
            prop_assert_eq!(frontend.serving.iter().map(SocketAddr::ip).collect::<BTreeSet<_>>(), serving.clone());

            let internal = (&frontend.internal, is_internal_local && frontend.kind == FrontendKind::ClusterIp);
            for (action, is_local) in frontend.external.iter().map(|action| (action, true)).chain([internal]) {
                let endpoints = action.endpoints();
                prop_assert!(endpoints.iter().all(|endpoint| serving.contains(&endpoint.address.ip())));
                prop_assert!(endpoints.is_sorted_by(|left, right| left.address < right.address));
                if is_local {
                    prop_assert!(endpoints.iter().all(|endpoint| endpoint.locality == Locality::ThisNode));
                    prop_assert!(*action != Action::Reject || serving.is_empty());
                } else {
                    prop_assert_eq!(endpoints.is_empty(), serving.is_empty(), "hints never leave a Service without endpoints");
                }
            }
        }
    }
}
