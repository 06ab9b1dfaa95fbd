//! Which nodes answer for which Service, and why no more do. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use apimachinery::load_balancer::{CLASS, CONDITION, OFFER, Offer, port_name};
use k8s_openapi::{
    api::core::v1::{LoadBalancerIngress, Node, PortStatus, Service, ServicePort},
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::{
    framework::{Key, Severity},
    nodelifecycle::plan::readiness,
};

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const NO_NODES: &str = "There are no available nodes for LoadBalancer";
/// What is said of a port that a Service waits for.
const TAKEN: &str = "of the nodes belongs to the Service";
/// So many nodes that refuse are named.
const NAMED_MAX: usize = 3;

/// A node that offers to answer for Services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    name: String,
    address: String,
    /// Whether it is well, and may be used.
    is_usable: bool,
    offer: Offer,
}

impl Host {
    /// What a node says; `None` when it does not offer it.
    pub fn of(node: &Node) -> Option<Self> {
        let offer = Offer::parse(node.annotations().get(OFFER)?)?;
        let status = node.status.as_ref()?;
        let address = status.addresses.iter().flatten().find(|address| address.type_ == "InternalIP")?;
        let is_usable = readiness(node) == "True"
            && !node.labels().contains_key(EXCLUDED)
            && node.metadata.deletion_timestamp.is_none();
        Some(Self { name: node.name_any(), address: address.address.clone(), is_usable, offer })
    }
}

/// How a Service is answered for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Balance {
    /// The addresses of the nodes that do.
    pub addresses: Vec<String>,
    /// Why there is none, or who else could be and is not; nothing when all is well.
    pub trouble: String,
}

/// Whether a Service is one for this controller, or was.
pub fn concerns(service: &Service) -> bool {
    is_wanted(service) || condition(service).is_some()
}

fn is_wanted(service: &Service) -> bool {
    let Some(spec) = service.spec.as_ref().filter(|_| service.metadata.deletion_timestamp.is_none()) else {
        return false;
    };
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_deref().is_none_or(|class| class == CLASS)
}

/// Whether only nodes with an endpoint are to answer.
pub fn is_local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    is_wanted(service) && policy == Some("Local")
}

/// The ports that a Service has of every node (`30080/TCP`).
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

/// The addresses that this controller gave a Service.
fn addresses(service: &Service) -> Vec<&str> {
    let given = ingress(service).iter().filter(|_| condition(service).is_some());
    given.filter_map(|one| one.ip.as_deref()).collect()
}

/// How the status names a port that was given.
fn given(port: &ServicePort) -> PortStatus {
    PortStatus { port: port.port, protocol: transport(port).to_owned(), error: None }
}

/// The ports at which a Service is answered for, and still wants to be.
fn held(service: &Service) -> impl Iterator<Item = String> {
    let own = ingress(service).first().filter(|_| is_wanted(service) && condition(service).is_some());
    let all = own.and_then(|own| own.ports.as_deref()).unwrap_or_default();
    ports(service).filter(move |port| all.contains(&given(port))).map(|port| name(port, port.port))
}

/// Decides for each of `services`; `None` for one that nobody here answers for, whatever it says now.
///
/// A port of the nodes belongs to one Service. Who has it keeps it, also while no node can answer, so that nobody is cut off when an
/// older Service turns into a load balancer or changes its ports; of those who wait the oldest gets it. `has_node_port` tells whose
/// node port it is, and `near` on which nodes a Service has ready endpoints.
pub fn plan(
    mut services: Vec<Arc<Service>>,
    hosts: &[Host],
    has_node_port: impl Fn(&str) -> Option<Key>,
    near: impl Fn(&Key) -> BTreeSet<String>,
) -> Vec<(Arc<Service>, Option<Balance>)> {
    services.sort_by_cached_key(|service| {
        let since = service.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let waits = condition(service).is_none_or(|condition| condition.message.contains(TAKEN));
        (waits, since, Key::of(&**service))
    });
    let mut taken: BTreeMap<String, Key> = BTreeMap::new();
    for service in &services {
        for port in held(service) {
            taken.entry(port).or_insert_with(|| Key::of(&**service));
        }
    }
    let mut decide = |service: &Service| {
        if hosts.is_empty() || !is_wanted(service) {
            return None;
        }
        let key = Key::of(service);
        let wanted: Vec<String> = ports(service).map(|port| name(port, port.port)).collect();
        let other = |port: &String| {
            let owner = taken.get(port).cloned().into_iter().chain(has_node_port(port)).find(|owner| *owner != key)?;
            Some(format!("port {port} {TAKEN} {owner}"))
        };
        if let Some(trouble) = wanted.iter().find_map(other) {
            return Some(Balance { addresses: Vec::new(), trouble });
        }
        taken.extend(wanted.into_iter().map(|port| (port, key.clone())));
        Some(choose(service, hosts, || near(&key)))
    };
    services
        .into_iter()
        .map(|service| {
            let balance = decide(&service);
            (service, balance)
        })
        .collect()
}

/// The nodes that answer for a Service whose ports are its own.
fn choose(service: &Service, hosts: &[Host], near: impl Fn() -> BTreeSet<String>) -> Balance {
    let none = |trouble: String| Balance { addresses: Vec::new(), trouble };
    let mut hosts: Vec<&Host> = hosts.iter().filter(|host| host.is_usable).collect();
    if hosts.is_empty() {
        return none(NO_NODES.to_owned());
    }
    let asked = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref()).unwrap_or_default();
    hosts.retain(|host| asked.is_empty() || host.address == asked);
    if hosts.is_empty() {
        return none(format!("no node that could answer has the address {asked} (spec.loadBalancerIP)"));
    }
    if is_local(service) {
        let near = near();
        hosts.retain(|host| near.contains(&host.name));
        if hosts.is_empty() {
            return none(
                "no node that could answer has a ready endpoint (spec.externalTrafficPolicy: Local)".to_owned(),
            );
        }
    }
    let (mut addresses, mut refusals) = (BTreeSet::new(), BTreeSet::new());
    for host in hosts {
        let refusal = ports(service).find_map(|port| {
            let why = host.offer.refusal(transport(port), u16::try_from(port.port).unwrap_or_default())?;
            Some(format!("node {} cannot answer at {}: {why}", host.name, name(port, port.port)))
        });
        match refusal {
            None => drop(addresses.insert(host.address.clone())),
            Some(refusal) => drop(refusals.insert(refusal)),
        }
    }
    let unnamed = refusals.len().saturating_sub(NAMED_MAX);
    let mut trouble = refusals.into_iter().take(NAMED_MAX).collect::<Vec<_>>().join("; ");
    if unnamed > 0 {
        trouble += &format!("; and {unnamed} more");
    }
    Balance { addresses: addresses.into_iter().collect(), trouble }
}

/// The patch that has a Service's status say so; `None` when it does.
pub fn patch(service: &Service, balance: Option<&Balance>, now: Time) -> Option<Value> {
    let present = service.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let before = condition(service);
    let mut conditions: Vec<Condition> = present.iter().filter(|one| one.type_ != CONDITION).cloned().collect();
    let wanted = match balance {
        // What another has written since then stays.
        None if before.is_some() => {
            ingress(service).iter().filter(|one| one.ip_mode.as_deref() != Some("Proxy")).cloned().collect()
        }
        None => return None,
        Some(balance) => {
            let (status, reason) =
                if balance.addresses.is_empty() { ("False", "Pending") } else { ("True", "Ensured") };
            let since =
                before.filter(|before| before.status == status).map(|before| before.last_transition_time.clone());
            conditions.push(Condition {
                type_: CONDITION.to_owned(),
                status: status.to_owned(),
                reason: reason.to_owned(),
                message: balance.trouble.clone(),
                last_transition_time: since.unwrap_or(now),
                observed_generation: None,
            });
            // Not `VIP`: it is the node's own address, which no other node may take for one that it has itself.
            let one = |address: &String| LoadBalancerIngress {
                ip: Some(address.clone()),
                ip_mode: Some("Proxy".to_owned()),
                ports: Some(ports(service).map(given).collect()),
                ..Default::default()
            };
            balance.addresses.iter().map(one).collect::<Vec<_>>()
        }
    };
    if wanted == ingress(service) && condition_of(&conditions) == before {
        return None;
    }
    Some(json!({
        "metadata": {"resourceVersion": service.metadata.resource_version},
        "status": {
            "loadBalancer": {"ingress": Some(wanted).filter(|wanted| !wanted.is_empty())},
            "conditions": Some(conditions).filter(|conditions| !conditions.is_empty()),
        },
    }))
}

fn condition_of(conditions: &[Condition]) -> Option<&Condition> {
    conditions.iter().find(|condition| condition.type_ == CONDITION)
}

/// What is told of the change from what `service` says to `balance`, in the words of Kubernetes' own controller.
pub fn events(service: &Service, balance: Option<&Balance>) -> Vec<(Severity, &'static str, String)> {
    let (before, had) = (condition(service), addresses(service));
    let mut events = Vec::new();
    let mut tell = |severity, reason, message: &str| events.push((severity, reason, message.to_owned()));
    let Some(Balance { addresses, trouble }) = balance else {
        tell(Severity::Normal, "DeletedLoadBalancer", "Deleted load balancer");
        return events;
    };
    if before.is_none() {
        tell(Severity::Normal, "EnsuringLoadBalancer", "Ensuring load balancer");
    }
    match (had.is_empty(), addresses.is_empty()) {
        (true, false) => tell(Severity::Normal, "EnsuredLoadBalancer", "Ensured load balancer"),
        (false, false) if had != *addresses => {
            tell(Severity::Normal, "UpdatedLoadBalancer", "Updated load balancer with new hosts");
        }
        _ => {}
    }
    if !trouble.is_empty() && before.is_none_or(|before| before.message != *trouble) {
        match trouble.as_str() {
            NO_NODES => tell(Severity::Warning, "UnAvailableLoadBalancer", NO_NODES),
            trouble => {
                tell(Severity::Warning, "SyncLoadBalancerFailed", &format!("Error syncing load balancer: {trouble}"));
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

    fn hosts(nodes: &[Node]) -> Vec<Host> {
        nodes.iter().filter_map(Host::of).collect()
    }

    fn two() -> Vec<Host> {
        let refused = r#"{"firstPort":1,"refused":{"81/TCP":"address in use"}}"#;
        hosts(&[
            node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "True"),
            node("b", "10.0.0.2", Some(refused), "True"),
            node("foreign", "10.0.0.3", None, "True"),
            node("ill", "10.0.0.4", Some(r#"{"firstPort":1}"#), "Unknown"),
        ])
    }

    fn service(name: &str, second: i64, port: u16, more: Value) -> Arc<Service> {
        let mut spec = json!({"type": "LoadBalancer", "ports": [{"port": port, "protocol": "TCP"}]});
        spec.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
        let since = Timestamp::from_second(second).expect("a small number").to_string();
        let metadata = json!({"namespace": "n", "name": name, "creationTimestamp": since, "resourceVersion": "7"});
        Arc::new(from_value(json!({"metadata": metadata, "spec": spec})).expect("a Service"))
    }

    fn planned(services: &[Arc<Service>], hosts: &[Host]) -> BTreeMap<String, Option<Balance>> {
        let node_port = |port: &str| (port == "30080/TCP").then(|| Key::new("n", "exposed"));
        let near = |key: &Key| (&*key.name == "near").then(|| "b".to_owned()).into_iter().collect();
        let all = plan(services.to_vec(), hosts, node_port, near);
        all.into_iter().map(|(service, balance)| (service.name_any(), balance)).collect()
    }

    fn one(service: Arc<Service>, hosts: &[Host]) -> Balance {
        planned(&[service], hosts).into_values().next().flatten().expect("it is balanced")
    }

    /// The Service as the API server has it after the patch.
    fn patched(service: &Service, balance: Option<&Balance>, second: i64) -> Arc<Service> {
        let now = Time(Timestamp::from_second(second).expect("a small number"));
        let mut object = serde_json::to_value(service).expect("JSON");
        json_patch::merge(&mut object, &patch(service, balance, now).expect("there is something to write"));
        Arc::new(from_value(object).expect("a Service"))
    }

    #[test]
    fn nodes_that_offer_it_and_are_well_answer() {
        let all = one(service("web", 1, 80, json!({})), &two());
        assert_eq!(all, Balance { addresses: vec!["10.0.0.1".into(), "10.0.0.2".into()], trouble: String::new() });
        let some = one(service("web", 1, 81, json!({})), &two());
        assert_eq!(some.addresses, ["10.0.0.1"]);
        assert_eq!(some.trouble, "node b cannot answer at 81/TCP: address in use");
        let ill = hosts(&[node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "False")]);
        assert_eq!(one(service("web", 1, 80, json!({})), &ill).trouble, NO_NODES);
        let mut excluded = node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "True");
        excluded.labels_mut().insert(EXCLUDED.to_owned(), String::new());
        assert_eq!(one(service("web", 1, 80, json!({})), &hosts(&[excluded])).trouble, NO_NODES);
    }

    #[test]
    fn a_service_says_which_nodes_it_wants() {
        let choose = |name: &str, more: Value| one(service(name, 1, 80, more), &two());
        assert_eq!(choose("web", json!({"loadBalancerIP": "10.0.0.2"})).addresses, ["10.0.0.2"]);
        assert!(choose("web", json!({"loadBalancerIP": "10.0.0.4"})).trouble.contains("10.0.0.4"));
        assert_eq!(choose("near", json!({"externalTrafficPolicy": "Local"})).addresses, ["10.0.0.2"]);
        assert!(choose("web", json!({"externalTrafficPolicy": "Local"})).trouble.contains("ready endpoint"));
        assert_eq!(choose("web", json!({"loadBalancerClass": CLASS})).addresses.len(), 2);
    }

    #[test]
    fn services_of_others_are_let_be_and_all_where_no_node_offers_it() {
        let foreign = service("web", 1, 80, json!({"loadBalancerClass": "example.com/other"}));
        assert!(!concerns(&foreign));
        assert_eq!(planned(&[foreign], &two())["web"], None);
        let pending = service("web", 1, 80, json!({}));
        let none = hosts(&[node("foreign", "10.0.0.3", None, "True")]);
        assert_eq!(planned(std::slice::from_ref(&pending), &none)["web"], None);
        assert_eq!(patch(&pending, None, Time(Timestamp::UNIX_EPOCH)), None);
    }

    #[test]
    fn a_port_is_the_older_services_until_that_goes_and_nobody_loses_it_to_one_that_comes() {
        let (older, younger) = (service("older", 1, 80, json!({})), service("younger", 2, 80, json!({})));
        let first = planned(&[younger.clone(), older.clone()], &two());
        assert_eq!(first["older"].as_ref().map(|balance| balance.addresses.len()), Some(2));
        let waits = first["younger"].as_ref().expect("it is ours");
        assert_eq!(waits.trouble, "port 80/TCP of the nodes belongs to the Service n/older");
        assert!(waits.addresses.is_empty());
        let alone = planned(std::slice::from_ref(&younger), &two());
        let has = patched(&younger, alone["younger"].as_ref(), 3);
        let then = planned(&[has, older], &two());
        assert!(then["older"].as_ref().is_some_and(|balance| balance.trouble.ends_with("n/younger")));
        assert!(one(service("web", 1, 30_080, json!({})), &two()).trouble.ends_with("n/exposed"));
    }

    #[test]
    fn a_port_is_lost_neither_to_an_older_service_that_changes_its_own_nor_while_no_node_answers() {
        let settled = |service: Arc<Service>, hosts: &[Host]| patched(&service, Some(&one(service.clone(), hosts)), 3);
        let keeps = |younger: Arc<Service>, older: Arc<Service>| {
            planned(&[younger, older], &two())["older"]
                .as_ref()
                .is_some_and(|older| older.trouble.ends_with("n/younger"))
        };
        let (older, younger) = (service("older", 1, 80, json!({})), service("younger", 2, 80, json!({})));
        let status = settled(service("older", 1, 8080, json!({})), &two()).status.clone();
        assert!(keeps(settled(younger.clone(), &two()), Arc::new(Service { status, ..(*older).clone() })));
        let ill = hosts(&[node("a", "10.0.0.1", Some(r#"{"firstPort":1}"#), "False")]);
        assert!(keeps(settled(younger, &ill), older));
    }

    #[test]
    fn the_status_says_who_answers_and_is_written_once() {
        let reasons = |service: &Service, balance: Option<&Balance>| -> Vec<&str> {
            events(service, balance).into_iter().map(|(_, reason, _)| reason).collect()
        };
        let new = service("web", 1, 80, json!({}));
        let waits = Balance { addresses: Vec::new(), trouble: "why".to_owned() };
        let works = Balance { addresses: vec!["10.0.0.1".to_owned()], trouble: String::new() };
        let moved = Balance { addresses: vec!["10.0.0.2".to_owned()], trouble: String::new() };

        assert_eq!(reasons(&new, Some(&waits)), ["EnsuringLoadBalancer", "SyncLoadBalancerFailed"]);
        let waiting = patched(&new, Some(&waits), 1);
        assert_eq!(patch(&waiting, Some(&waits), Time(Timestamp::MAX)), None);
        assert!(ingress(&waiting).is_empty());

        assert_eq!(reasons(&waiting, Some(&works)), ["EnsuredLoadBalancer"]);
        let working = patched(&waiting, Some(&works), 2);
        assert_eq!(addresses(&working), ["10.0.0.1"]);
        assert_eq!(ingress(&working)[0].ip_mode.as_deref(), Some("Proxy"));

        assert_eq!(reasons(&working, Some(&moved)), ["UpdatedLoadBalancer"]);
        let since = |service: &Service| condition(service).map(|condition| condition.last_transition_time.clone());
        assert_eq!(since(&patched(&working, Some(&moved), 3)), since(&working));

        assert_eq!(reasons(&working, None), ["DeletedLoadBalancer"]);
        let over = patched(&working, None, 4);
        assert!(ingress(&over).is_empty() && condition(&over).is_none());
    }
}
