//! Assigns nodes to LoadBalancer Services and explains why other nodes cannot serve them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use apimachinery::load_balancer::{CLASS, CONDITION, OFFER, Offer, port_name};
use cluster_network::node_ips;
use k8s_openapi::{
    api::{
        core::v1::{LoadBalancerIngress, Node, PortStatus, Service, ServicePort},
        discovery::v1::Endpoint,
    },
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::restrictions;
use crate::{
    framework::{Key, Severity},
    nodelifecycle::plan::readiness,
};

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const NO_NODES: &str = "There are no available nodes for LoadBalancer";
/// Maximum number of rejecting nodes named in a message.
const MAX_NAMED_NODES: usize = 3;

/// A node that advertises load balancer support.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CandidateNode {
    name: String,
    /// The primary IP, on which the node listens.
    internal_ip: String,
    /// The IP that Services list: an ExternalIP of the same family, or else the internal one.
    address: String,
    /// Whether the node is ready, not excluded and not being deleted.
    is_usable: bool,
    offer: Offer,
}

impl CandidateNode {
    /// Returns `None` if the node does not advertise support or has no internal IP.
    pub fn of(node: &Node) -> Option<Self> {
        let offer = Offer::parse(node.annotations().get(OFFER)?)?;
        let internal_ip = *node_ips::internal(node).first()?;
        let has_same_family = |ip: &IpAddr| ip.is_ipv4() == internal_ip.is_ipv4();
        let address = node_ips::external(node).into_iter().find(has_same_family).unwrap_or(internal_ip);
        let is_usable = readiness(node) == "True"
            && !node.labels().contains_key(EXCLUDED)
            && node.metadata.deletion_timestamp.is_none();
        Some(Self {
            name: node.name_any(),
            internal_ip: internal_ip.to_string(),
            address: address.to_string(),
            is_usable,
            offer,
        })
    }
}

/// The nodes assigned to a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The IPs of the nodes that serve it, after the virtual IP if that does too.
    pub addresses: Vec<String>,
    /// Why some or all nodes cannot serve it. Empty if there is no problem.
    pub problem: String,
}

/// A port that another Service holds. The condition's message is its only stored form, because every unassigned Service
/// has the reason `Pending`, so the wording must not change.
struct PortConflict<'a> {
    port: &'a str,
    owner: &'a str,
}

impl<'a> PortConflict<'a> {
    const PREFIX: &'static str = "port ";
    const INFIX: &'static str = " of the nodes belongs to the Service ";

    fn parse(message: &'a str) -> Option<Self> {
        let (port, owner) = message.strip_prefix(Self::PREFIX)?.split_once(Self::INFIX)?;
        Some(Self { port, owner })
    }
}

impl fmt::Display for PortConflict<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}{}{}", Self::PREFIX, self.port, Self::INFIX, self.owner)
    }
}

/// Returns whether this controller handles the Service or has handled it before.
pub fn is_relevant(service: &Service) -> bool {
    is_handled(service) || condition(service).is_some()
}

fn is_handled(service: &Service) -> bool {
    let Some(spec) = service.spec.as_ref().filter(|_| service.metadata.deletion_timestamp.is_none()) else {
        return false;
    };
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_deref().map_or_else(|| !has_foreign_ingress(service), |class| class == CLASS)
}

/// Returns whether another controller has assigned the Service's addresses. This one always lists a node.
fn has_foreign_ingress(service: &Service) -> bool {
    let is_own = condition(service).is_some() && ingress(service).iter().any(is_node_entry);
    !ingress(service).is_empty() && !is_own
}

fn is_node_entry(entry: &LoadBalancerIngress) -> bool {
    entry.ip_mode.as_deref() == Some("Proxy") && entry.ports.is_some()
}

/// Returns whether something has removed the IPs that this controller assigned to a Service without a class.
pub fn has_lost_ingress(service: &Service) -> bool {
    let has_class = service.spec.as_ref().is_some_and(|spec| spec.load_balancer_class.is_some());
    let is_assigned = condition(service).is_some_and(|condition| condition.status == "True");
    is_handled(service) && !has_class && is_assigned && ingress(service).is_empty()
}

/// Returns whether a node's proxy can send connections to the endpoint. It falls back to a terminating one that still
/// serves, so the node must stay listed during a rollout.
pub fn is_serving(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_none_or(|conditions| {
        conditions.ready.unwrap_or(true) || (conditions.serving == Some(true) && conditions.terminating == Some(true))
    })
}

/// Returns whether this is a handled Service with `externalTrafficPolicy: Local`.
pub fn is_local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    is_handled(service) && policy == Some("Local")
}

/// Returns a Service's node ports, in the form `30080/TCP`.
pub fn node_ports(service: &Service) -> Vec<String> {
    ports(service).filter_map(|port| Some(name(port, port.node_port?))).collect()
}

fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| spec.ports.iter().flatten())
}

fn name(port: &ServicePort, number: i32) -> String {
    port_name(transport(port), u16::try_from(number).unwrap_or_default())
}

fn transport(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

fn condition(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == CONDITION)
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

/// Returns the ingress IPs that this controller assigned to a Service.
fn addresses(service: &Service) -> Vec<&str> {
    let assigned = ingress(service).iter().filter(|_| condition(service).is_some());
    assigned.filter_map(|entry| entry.ip.as_deref()).collect()
}

/// Returns the status entry for an assigned port.
fn port_status(port: &ServicePort) -> PortStatus {
    PortStatus { port: port.port, protocol: transport(port).to_owned(), error: None }
}

/// Returns the ports that are assigned to a Service and still in its spec.
fn held_ports(service: &Service) -> impl Iterator<Item = String> {
    let own = ingress(service).first().filter(|_| is_handled(service) && condition(service).is_some());
    let all = own.and_then(|own| own.ports.as_deref()).unwrap_or_default();
    ports(service).filter(move |port| all.contains(&port_status(port))).map(|port| name(port, port.port))
}

/// Returns the assignment of each Service, or `None` for a Service that this controller does not serve.
///
/// Each port belongs to one Service. The holder keeps it even while no node is available, so that traffic is not
/// interrupted when an older Service becomes a LoadBalancer or changes its ports. A free port goes to the oldest
/// waiting Service.
///
/// `has_node_port` returns the Service that uses a port as a node port, and `nodes_with_endpoints` the nodes on which a
/// Service has serving endpoints.
pub fn plan(
    mut services: Vec<Arc<Service>>,
    hosts: &[CandidateNode],
    virtual_ip: Option<SocketAddr>,
    has_node_port: impl Fn(&str) -> Option<Key>,
    nodes_with_endpoints: impl Fn(&Key) -> BTreeSet<String>,
) -> Vec<(Arc<Service>, Option<Assignment>)> {
    services.sort_by_cached_key(|service| {
        let since = service.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let is_waiting = condition(service).is_none_or(|condition| PortConflict::parse(&condition.message).is_some());
        (is_waiting, since, Key::of(&**service))
    });

    let mut taken: BTreeMap<String, Key> = BTreeMap::new();
    for service in &services {
        for port in held_ports(service) {
            taken.entry(port).or_insert_with(|| Key::of(&**service));
        }
    }

    let mut decide = |service: &Service| {
        if hosts.is_empty() || !is_handled(service) {
            return None;
        }

        if let Some(annotation) = restrictions::unenforceable(service) {
            let problem = format!(
                "the annotation {annotation} restricts access and is not supported; set spec.loadBalancerSourceRanges instead"
            );
            return Some(Assignment { addresses: Vec::new(), problem });
        }

        let key = Key::of(service);
        let requested: Vec<String> = ports(service).map(|port| name(port, port.port)).collect();
        let other = |port: &String| {
            let owner = taken.get(port).cloned().into_iter().chain(has_node_port(port)).find(|owner| *owner != key)?;
            Some(PortConflict { port, owner: &owner.to_string() }.to_string())
        };
        if let Some(problem) = requested.iter().find_map(other) {
            return Some(Assignment { addresses: Vec::new(), problem });
        }

        taken.extend(requested.into_iter().map(|port| (port, key.clone())));
        Some(choose(service, hosts, virtual_ip_for(service, virtual_ip), || nodes_with_endpoints(&key)))
    };

    services
        .into_iter()
        .map(|service| {
            let assignment = decide(&service);
            (service, assignment)
        })
        .collect()
}

/// Returns the virtual IP, unless the Service has the API's port, lacks the IP family, or is restricted to certain
/// nodes, which may not include the holder.
fn virtual_ip_for(service: &Service, api: Option<SocketAddr>) -> Option<String> {
    let api = api?;
    let spec = service.spec.as_ref()?;
    let ip = api.ip().to_string();
    let family = if api.is_ipv4() { "IPv4" } else { "IPv6" };

    let has_family = spec.ip_families.iter().flatten().any(|own| own == family);
    let has_api_port = ports(service).any(|port| port.port == i32::from(api.port()) && transport(port) == "TCP");
    let requests_other_ip = spec.load_balancer_ip.as_ref().is_some_and(|own| !own.is_empty() && *own != ip);
    (has_family && !has_api_port && !requests_other_ip && !is_local(service)).then_some(ip)
}

/// Selects the nodes for a Service that has no port conflict.
fn choose(
    service: &Service,
    hosts: &[CandidateNode],
    virtual_ip: Option<String>,
    nodes_with_endpoints: impl Fn() -> BTreeSet<String>,
) -> Assignment {
    let none = |problem: String| Assignment { addresses: Vec::new(), problem };
    let mut hosts: Vec<&CandidateNode> = hosts.iter().filter(|host| host.is_usable).collect();
    if hosts.is_empty() {
        return none(NO_NODES.to_owned());
    }

    let requested_ip = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref()).unwrap_or_default();
    hosts.retain(|host| {
        requested_ip.is_empty()
            || virtual_ip.is_some()
            || host.address == requested_ip
            || host.internal_ip == requested_ip
    });
    if hosts.is_empty() {
        return none(format!("no eligible node has the address {requested_ip} (spec.loadBalancerIP)"));
    }

    if is_local(service) {
        let nodes_with_endpoints = nodes_with_endpoints();
        hosts.retain(|host| nodes_with_endpoints.contains(&host.name));
        if hosts.is_empty() {
            return none("no eligible node has a ready endpoint (spec.externalTrafficPolicy: Local)".to_owned());
        }
    }

    let mut addresses = BTreeSet::new();
    let mut rejections = BTreeSet::new();
    for host in hosts {
        let refusal = ports(service).find_map(|port| {
            let cause = host.offer.refusal(transport(port), u16::try_from(port.port).unwrap_or_default())?;
            Some(format!("node {} cannot listen on {}: {cause}", host.name, name(port, port.port)))
        });
        match refusal {
            None => {
                addresses
                    .insert(if host.internal_ip == requested_ip { &host.internal_ip } else { &host.address }.clone());
            }
            Some(refusal) => {
                rejections.insert(refusal);
            }
        }
    }

    let unnamed = rejections.len().saturating_sub(MAX_NAMED_NODES);
    let mut problem = rejections.into_iter().take(MAX_NAMED_NODES).collect::<Vec<_>>().join("; ");
    if unnamed > 0 {
        problem += &format!("; and {unnamed} more");
    }

    // A port that no node can bind may be the ingress proxy's, also on the virtual IP.
    let virtual_ip = virtual_ip.filter(|_| !addresses.is_empty());
    Assignment { addresses: virtual_ip.into_iter().chain(addresses).collect(), problem }
}

/// Returns the status patch for an assignment, or `None` if the status is up to date.
pub fn patch(
    service: &Service,
    assignment: Option<&Assignment>,
    virtual_ip: Option<SocketAddr>,
    now: Time,
) -> Option<Value> {
    let is_virtual = |ip: &str| virtual_ip.is_some_and(|address| address.ip().to_string() == ip);
    let is_own = |entry: &LoadBalancerIngress| is_node_entry(entry) || entry.ip.as_deref().is_some_and(is_virtual);

    let current = service.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let before = condition(service);
    let mut conditions: Vec<Condition> = current.iter().filter(|entry| entry.type_ != CONDITION).cloned().collect();
    let desired = match assignment {
        // Keep ingress entries that another controller has written.
        None if before.is_some() => ingress(service).iter().filter(|entry| !is_own(entry)).cloned().collect(),
        None => return None,
        Some(assignment) => {
            let (status, reason) =
                if assignment.addresses.is_empty() { ("False", "Pending") } else { ("True", "Ensured") };
            let since =
                before.filter(|before| before.status == status).map(|before| before.last_transition_time.clone());
            conditions.push(Condition {
                type_: CONDITION.to_owned(),
                status: status.to_owned(),
                reason: reason.to_owned(),
                message: assignment.problem.clone(),
                last_transition_time: since.unwrap_or(now),
                observed_generation: None,
            });

            // All nodes intercept traffic to a `VIP`, which they must not do for another node's own IP.
            let entry = |address: &String| LoadBalancerIngress {
                ip: Some(address.clone()),
                ip_mode: Some(if is_virtual(address) { "VIP" } else { "Proxy" }.to_owned()),
                ports: Some(ports(service).map(port_status).collect()),
                ..Default::default()
            };
            assignment.addresses.iter().map(entry).collect::<Vec<_>>()
        }
    };
    if desired == ingress(service) && condition_of(&conditions) == before {
        return None;
    }

    Some(json!({
        "metadata": {"resourceVersion": service.metadata.resource_version},
        "status": {
            "loadBalancer": {"ingress": Some(desired).filter(|desired| !desired.is_empty())},
            "conditions": Some(conditions).filter(|conditions| !conditions.is_empty()),
        },
    }))
}

fn condition_of(conditions: &[Condition]) -> Option<&Condition> {
    conditions.iter().find(|condition| condition.type_ == CONDITION)
}

/// Returns the events for moving a Service from its current status to `assignment`. Reasons and messages match
/// upstream's service controller.
pub fn events(service: &Service, assignment: Option<&Assignment>) -> Vec<(Severity, &'static str, String)> {
    let before = condition(service);
    let previous_ips = addresses(service);
    let mut events = Vec::new();
    let mut push = |severity, reason, message: &str| events.push((severity, reason, message.to_owned()));
    let Some(Assignment { addresses, problem }) = assignment else {
        push(Severity::Normal, "DeletedLoadBalancer", "Deleted load balancer");
        return events;
    };

    if before.is_none() {
        push(Severity::Normal, "EnsuringLoadBalancer", "Ensuring load balancer");
    }

    match (previous_ips.is_empty(), addresses.is_empty()) {
        (true, false) => push(Severity::Normal, "EnsuredLoadBalancer", "Ensured load balancer"),
        (false, false) if previous_ips != *addresses => {
            push(Severity::Normal, "UpdatedLoadBalancer", "Updated load balancer with new hosts");
        }
        _ => {}
    }

    if !problem.is_empty() && before.is_none_or(|before| before.message != *problem) {
        match problem.as_str() {
            NO_NODES => push(Severity::Warning, "UnAvailableLoadBalancer", NO_NODES),
            problem => {
                push(Severity::Warning, "SyncLoadBalancerFailed", &format!("Error syncing load balancer: {problem}"));
            }
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::from_value;

    use super::*;

    fn node(name: &str, address: &str, offer: Option<&str>, ready: &str) -> Node {
        let annotations = offer.map(|offer| json!({OFFER: offer}));
        from_value(json!({
            "metadata": {"name": name, "annotations": annotations},
            "status": {"addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address}],
                       "conditions": [{"type": "Ready", "status": ready}]},
        }))
        .expect("a Node")
    }

    fn hosts(nodes: &[Node]) -> Vec<CandidateNode> {
        nodes.iter().filter_map(CandidateNode::of).collect()
    }

    fn two_usable_hosts() -> Vec<CandidateNode> {
        let refused = r#"{"firstPort":1,"refused":{"81/TCP":"address in use"}}"#;
        hosts(&[
            node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "True"),
            node("b", "10.0.0.2", Some(refused), "True"),
            node("foreign", "10.0.0.3", None, "True"),
            node("not-ready", "10.0.0.4", Some(r#"{"firstPort":1}"#), "Unknown"),
        ])
    }

    fn service(name: &str, second: i64, port: u16, overrides: Value) -> Arc<Service> {
        let mut spec = json!({"type": "LoadBalancer", "ports": [{"port": port, "protocol": "TCP"}]});
        spec.as_object_mut().expect("an object").extend(overrides.as_object().expect("an object").clone());
        let since = Timestamp::from_second(second).expect("a small number").to_string();
        let metadata = json!({"namespace": "n", "name": name, "creationTimestamp": since, "resourceVersion": "7"});
        Arc::new(from_value(json!({"metadata": metadata, "spec": spec})).expect("a Service"))
    }

    fn planned(services: &[Arc<Service>], hosts: &[CandidateNode]) -> BTreeMap<String, Option<Assignment>> {
        let node_port = |port: &str| (port == "30080/TCP").then(|| Key::new("n", "exposed"));
        let nodes_with_endpoints = |key: &Key| (&*key.name == "near").then(|| "b".to_owned()).into_iter().collect();
        let all = plan(services.to_vec(), hosts, None, node_port, nodes_with_endpoints);
        all.into_iter().map(|(service, assignment)| (service.name_any(), assignment)).collect()
    }

    fn assign(service: Arc<Service>, hosts: &[CandidateNode]) -> Assignment {
        planned(&[service], hosts).into_values().next().flatten().expect("the Service has an assignment")
    }

    /// The Service as the API server has it after the patch.
    fn patched(service: &Service, assignment: Option<&Assignment>, second: i64) -> Arc<Service> {
        let now = Time(Timestamp::from_second(second).expect("a small number"));
        let mut object = serde_json::to_value(service).expect("JSON");
        json_patch::merge(&mut object, &patch(service, assignment, None, now).expect("the status needs an update"));
        Arc::new(from_value(object).expect("a Service"))
    }

    #[test]
    fn ready_nodes_that_advertise_support_are_assigned() {
        let all = assign(service("web", 1, 80, json!({})), &two_usable_hosts());
        assert_eq!(all, Assignment { addresses: vec!["10.0.0.1".into(), "10.0.0.2".into()], problem: String::new() });
        let some = assign(service("web", 1, 81, json!({})), &two_usable_hosts());
        assert_eq!(some.addresses, ["10.0.0.1"]);
        assert_eq!(some.problem, "node b cannot listen on 81/TCP: address in use");
        let not_ready = hosts(&[node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "False")]);
        assert_eq!(assign(service("web", 1, 80, json!({})), &not_ready).problem, NO_NODES);
        let mut excluded = node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "True");
        excluded.labels_mut().insert(EXCLUDED.to_owned(), String::new());
        assert_eq!(assign(service("web", 1, 80, json!({})), &hosts(&[excluded])).problem, NO_NODES);
    }

    #[test]
    fn virtual_ip_is_assigned_only_if_any_holder_can_serve_it() {
        let api = Some(SocketAddr::from(([10, 0, 0, 9], 6443)));
        for (port, spec, expected) in [
            (80, json!({"ipFamilies": ["IPv4"]}), "10.0.0.9 10.0.0.1 10.0.0.2"),
            (80, json!({"ipFamilies": ["IPv4"], "loadBalancerIP": "10.0.0.9"}), "10.0.0.9 10.0.0.1 10.0.0.2"),
            (80, json!({"ipFamilies": ["IPv4"], "loadBalancerIP": "10.0.0.2"}), "10.0.0.2"),
            (80, json!({"ipFamilies": ["IPv4"], "externalTrafficPolicy": "Local"}), "10.0.0.2"),
            (80, json!({"ipFamilies": ["IPv6"]}), "10.0.0.1 10.0.0.2"),
            (6443, json!({"ipFamilies": ["IPv4"]}), "10.0.0.1 10.0.0.2"),
        ] {
            let web = service("web", 1, port, spec);
            let assignment = choose(&web, &two_usable_hosts(), virtual_ip_for(&web, api), || ["b".to_owned()].into());
            assert_eq!(assignment.addresses.join(" "), expected, "{:?}", web.spec);
        }
    }

    #[test]
    fn service_spec_restricts_eligible_nodes() {
        let choose = |name: &str, overrides: Value| assign(service(name, 1, 80, overrides), &two_usable_hosts());
        assert_eq!(choose("web", json!({"loadBalancerIP": "10.0.0.2"})).addresses, ["10.0.0.2"]);
        assert!(choose("web", json!({"loadBalancerIP": "10.0.0.4"})).problem.contains("10.0.0.4"));
        assert_eq!(choose("near", json!({"externalTrafficPolicy": "Local"})).addresses, ["10.0.0.2"]);
        assert!(choose("web", json!({"externalTrafficPolicy": "Local"})).problem.contains("ready endpoint"));
        assert_eq!(choose("web", json!({"loadBalancerClass": CLASS})).addresses.len(), 2);
    }

    #[test]
    fn private_load_balancer_is_pending_until_it_has_source_ranges() {
        for (key, value, is_private) in [
            ("service.beta.kubernetes.io/aws-load-balancer-internal", "0.0.0.0/0", true),
            ("service.beta.kubernetes.io/aws-load-balancer-scheme", "internal", true),
            ("service.beta.kubernetes.io/aws-load-balancer-scheme", "internet-facing", false),
            ("service.beta.kubernetes.io/azure-load-balancer-internal", "true", true),
            ("service.beta.kubernetes.io/azure-load-balancer-internal", "false", false),
            ("networking.gke.io/load-balancer-type", "Internal", true),
            ("service.beta.kubernetes.io/do-loadbalancer-allow-rules", "cidr:10.0.0.0/8", true),
        ] {
            let assign_with = |overrides: Value| {
                let mut service = (*service("web", 1, 80, overrides)).clone();
                service.annotations_mut().insert(key.to_owned(), value.to_owned());
                assign(Arc::new(service), &two_usable_hosts())
            };

            let Assignment { addresses, problem } = assign_with(json!({}));
            assert_eq!((addresses.is_empty(), problem.contains(key)), (is_private, is_private), "{key}={value}");
            assert_eq!(assign_with(json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]})).addresses.len(), 2);
        }
    }

    #[test]
    fn service_is_ignored_with_foreign_class_or_no_supporting_node() {
        let foreign = service("web", 1, 80, json!({"loadBalancerClass": "example.com/other"}));
        assert!(!is_relevant(&foreign));
        assert_eq!(planned(&[foreign], &two_usable_hosts())["web"], None);
        let pending = service("web", 1, 80, json!({}));
        let none = hosts(&[node("foreign", "10.0.0.3", None, "True")]);
        assert_eq!(planned(std::slice::from_ref(&pending), &none)["web"], None);
        assert_eq!(patch(&pending, None, None, Time(Timestamp::UNIX_EPOCH)), None);
    }

    #[test]
    fn free_port_goes_to_oldest_service_and_holder_keeps_it() {
        let older = service("older", 1, 80, json!({}));
        let younger = service("younger", 2, 80, json!({}));
        let first = planned(&[younger.clone(), older.clone()], &two_usable_hosts());
        assert_eq!(first["older"].as_ref().map(|assignment| assignment.addresses.len()), Some(2));
        let pending_assignment = first["younger"].as_ref().expect("the Service has an assignment");
        assert_eq!(pending_assignment.problem, "port 80/TCP of the nodes belongs to the Service n/older");
        assert!(pending_assignment.addresses.is_empty());
        let alone = planned(std::slice::from_ref(&younger), &two_usable_hosts());
        let holder = patched(&younger, alone["younger"].as_ref(), 3);
        let then = planned(&[holder, older], &two_usable_hosts());
        assert!(then["older"].as_ref().is_some_and(|assignment| assignment.problem.ends_with("n/younger")));
        assert!(assign(service("web", 1, 30_080, json!({})), &two_usable_hosts()).problem.ends_with("n/exposed"));
    }

    #[test]
    fn only_a_port_conflict_message_parses_as_one() {
        let message = PortConflict { port: "80/TCP", owner: "n/older" }.to_string();
        let parsed = PortConflict::parse(&message).map(|conflict| (conflict.port, conflict.owner));

        assert_eq!(parsed, Some(("80/TCP", "n/older")));
        assert!(PortConflict::parse(&format!("no eligible node has the address {message}")).is_none());
    }

    #[test]
    fn holder_keeps_port_across_port_changes_and_node_outages() {
        let settled = |service: Arc<Service>, hosts: &[CandidateNode]| {
            patched(&service, Some(&assign(service.clone(), hosts)), 3)
        };
        let keeps = |younger: Arc<Service>, older: Arc<Service>| {
            planned(&[younger, older], &two_usable_hosts())["older"]
                .as_ref()
                .is_some_and(|older| older.problem.ends_with("n/younger"))
        };
        let older = service("older", 1, 80, json!({}));
        let younger = service("younger", 2, 80, json!({}));
        let status = settled(service("older", 1, 8080, json!({})), &two_usable_hosts()).status.clone();
        assert!(keeps(settled(younger.clone(), &two_usable_hosts()), Arc::new(Service { status, ..(*older).clone() })));

        let not_ready = hosts(&[node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "False")]);
        assert!(keeps(settled(younger, &not_ready), older));
    }

    #[test]
    fn status_lists_assigned_nodes_and_is_written_once() {
        let reasons = |service: &Service, assignment: Option<&Assignment>| -> Vec<&str> {
            events(service, assignment).into_iter().map(|(_, reason, _)| reason).collect()
        };
        let new = service("web", 1, 80, json!({}));
        let pending_assignment = Assignment { addresses: Vec::new(), problem: "why".to_owned() };
        let active_assignment = Assignment { addresses: vec!["10.0.0.1".to_owned()], problem: String::new() };
        let moved = Assignment { addresses: vec!["10.0.0.2".to_owned()], problem: String::new() };

        assert_eq!(reasons(&new, Some(&pending_assignment)), ["EnsuringLoadBalancer", "SyncLoadBalancerFailed"]);
        let waiting = patched(&new, Some(&pending_assignment), 1);
        assert_eq!(patch(&waiting, Some(&pending_assignment), None, Time(Timestamp::MAX)), None);
        assert!(ingress(&waiting).is_empty());

        assert_eq!(reasons(&waiting, Some(&active_assignment)), ["EnsuredLoadBalancer"]);
        let working = patched(&waiting, Some(&active_assignment), 2);
        assert_eq!(addresses(&working), ["10.0.0.1"]);
        assert_eq!(ingress(&working)[0].ip_mode.as_deref(), Some("Proxy"));

        assert_eq!(reasons(&working, Some(&moved)), ["UpdatedLoadBalancer"]);
        let since = |service: &Service| condition(service).map(|condition| condition.last_transition_time.clone());
        assert_eq!(since(&patched(&working, Some(&moved), 3)), since(&working));

        assert_eq!(reasons(&working, None), ["DeletedLoadBalancer"]);
        let released = patched(&working, None, 4);
        assert!(ingress(&released).is_empty() && condition(&released).is_none());
    }

    #[test]
    fn external_ip_is_listed_unless_the_service_requests_the_internal_one() {
        let mut public = node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "True");
        let external =
            json!([{"type": "ExternalIP", "address": "2001:db8::1"}, {"type": "ExternalIP", "address": "192.0.2.1"}]);
        let addresses = public.status.as_mut().and_then(|status| status.addresses.as_mut()).expect("addresses");
        addresses.extend(from_value::<Vec<_>>(external).expect("addresses"));
        let hosts = hosts(&[public, node("b", "10.0.0.2", Some(r#"{"firstPort":1}"#), "True")]);

        for (requested, expected) in [("", "10.0.0.2 192.0.2.1"), ("192.0.2.1", "192.0.2.1"), ("10.0.0.1", "10.0.0.1")]
        {
            let assignment = assign(service("web", 1, 80, json!({"loadBalancerIP": requested})), &hosts);
            assert_eq!(assignment.addresses.join(" "), expected);
        }
    }

    #[test]
    fn addresses_of_another_controller_are_never_replaced() {
        let pending = service("web", 1, 80, json!({}));
        let assigned = patched(&pending, Some(&assign(pending.clone(), &two_usable_hosts())), 2);

        for entry in [json!({"ip": "192.0.2.1", "ipMode": "VIP"}), json!({"ip": "192.0.2.1", "ipMode": "Proxy"})] {
            let mut taken = (*assigned).clone();
            taken.status.get_or_insert_default().load_balancer =
                from_value(json!({"ingress": [entry]})).expect("a status");
            assert_eq!(planned(&[Arc::new(taken.clone())], &two_usable_hosts())["web"], None);

            let released = patched(&taken, None, 3);
            assert_eq!(ingress(&released), ingress(&taken));
            assert!(!is_relevant(&released));
        }
    }
}
