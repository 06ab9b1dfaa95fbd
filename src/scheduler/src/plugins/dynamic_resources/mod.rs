//! Devices: a pod waits until its claims are there, and runs where their devices are or can be had.
//!
//! What the claims ask for is read once in a pod's turn (`demand`); for each node, a search tries the devices that are
//! reached from there until every claim has its own (`search`). What was found is written into the claims before the pod is
//! bound.

mod demand;
mod search;

use std::collections::HashMap;

use component_helpers::labels::node_matches;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceClass, ResourceClaim, ResourceSlice};

pub use self::demand::Demand;
use super::Refusal;
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

/// So many may use a claim at once.
const RESERVED_MAX: usize = 256;

/// Claims of devices, and the devices.
#[derive(Debug, Default)]
pub struct Devices {
    /// Claims by namespace and name.
    pub claims: HashMap<(String, String), ResourceClaim>,
    /// Classes by name.
    pub classes: HashMap<String, DeviceClass>,
    /// What drivers offer, by the slice's name.
    pub slices: HashMap<String, ResourceSlice>,
    /// What was decided and is yet to be seen in the claims, by the claim's uid, with the uid of the pod that it is for.
    pub decided: HashMap<String, (String, AllocationResult)>,
}

/// What becomes of a claim before its pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct Reservation {
    /// The claim's name.
    pub claim: String,
    /// Its uid.
    pub uid: String,
    /// What it is given, unless it has something already.
    pub allocation: Option<AllocationResult>,
}

impl Devices {
    fn claim(&self, pod: &PodInfo, name: &str) -> Option<&ResourceClaim> {
        self.claims.get(&(pod.namespace.clone(), name.to_owned()))
    }

    /// Takes in what a claim says now.
    pub fn set_claim(&mut self, key: (String, String), claim: ResourceClaim) {
        if allocation(&claim).is_some() {
            self.decided.remove(uid(&claim));
        }
        self.claims.insert(key, claim);
    }

    /// Remembers what was decided for a pod until its claims say so.
    pub fn decide(&mut self, pod: &str, reservations: &[Reservation]) {
        for reservation in reservations {
            if let Some(allocation) = &reservation.allocation {
                self.decided.insert(reservation.uid.clone(), (pod.to_owned(), allocation.clone()));
            }
        }
    }

    /// Forgets what was decided for a pod.
    pub fn forget(&mut self, pod: &str) {
        self.decided.retain(|_, (of, _)| of != pod);
    }
}

fn uid(claim: &ResourceClaim) -> &str {
    claim.metadata.uid.as_deref().unwrap_or_default()
}

fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

fn is_reserved(claim: &ResourceClaim, pod: &PodInfo) -> bool {
    consumers(claim).any(|uid| uid == pod.uid)
}

fn consumers(claim: &ResourceClaim) -> impl Iterator<Item = &str> {
    let reserved = claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default();
    reserved.iter().map(|consumer| consumer.uid.as_str())
}

/// The names of a pod's claims; `None` while one is yet to be made from its template.
fn names(pod: &PodInfo) -> Option<Vec<&str>> {
    let wanted = pod.pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    let made = pod.pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()).unwrap_or_default();
    let mut names = Vec::new();
    for claim in wanted {
        match (&claim.resource_claim_name, made.iter().find(|status| status.name == claim.name)) {
            (Some(name), _) => names.push(name.as_str()),
            // No name: none is needed.
            (None, Some(status)) => names.extend(status.resource_claim_name.as_deref()),
            (None, None) => return None,
        }
    }
    Some(names)
}

/// Whether all claims of a pod are there, and stay.
pub fn are_there(pod: &PodInfo, devices: &Devices) -> bool {
    let stays = |name: &str| devices.claim(pod, name).is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
    names(pod).is_some_and(|names| names.into_iter().all(stays))
}

/// Why no node at all can take the pod.
pub fn before(pod: &PodInfo, devices: &Devices) -> Option<String> {
    for name in names(pod).unwrap_or_default() {
        let Some(claim) = devices.claim(pod, name) else {
            return Some(format!("resourceclaim.resource.k8s.io {name:?} not found"));
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Some(format!("resourceclaim {name:?} is being deleted"));
        }
        if allocation(claim).is_some() {
            if consumers(claim).count() >= RESERVED_MAX && !is_reserved(claim, pod) {
                return Some("resourceclaim in use".to_owned());
            }
            continue;
        }
        if devices.decided.contains_key(uid(claim)) {
            return Some(format!("resource claim {}/{name} is in the process of being allocated", pod.namespace));
        }
        if let Some((request, class)) = demand::classes(claim).find(|(_, class)| !devices.classes.contains_key(*class))
        {
            return Some(format!("request {request}: device class {class} does not exist"));
        }
    }
    None
}

/// Refuses nodes from which the devices of the pod's claims are not reached, or cannot be had.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    plan(cycle, node).map(drop)
}

/// What has to be written into the pod's claims so that it can run on `node`.
///
/// # Errors
/// Why it cannot.
pub fn plan(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Vec<Reservation>, Refusal> {
    let Some(demand) = &cycle.devices else { return Ok(Vec::new()) };
    let mut found = search::allocate(demand, node)?.into_iter();
    if demand.allocated.iter().any(|claim| !is_reached(claim, node)) {
        return Err(Refusal::unresolvable("resourceclaim not available on the node"));
    }
    let reservation = |claim: &ResourceClaim, allocation| Reservation {
        claim: claim.metadata.name.clone().unwrap_or_default(),
        uid: uid(claim).to_owned(),
        allocation,
    };
    let shared = demand.allocated.iter().filter(|claim| !is_reserved(claim, cycle.pod));
    let mut reservations: Vec<_> = shared.map(|claim| reservation(claim, None)).collect();
    reservations.extend(demand.claims.iter().map(|wanted| reservation(wanted.claim, found.next())));
    Ok(reservations)
}

fn is_reached(claim: &ResourceClaim, node: &NodeInfo) -> bool {
    let selector = allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| node_matches(selector, &node.name, &node.labels))
}

/// A claim of the pod whose devices are out of reach and that nobody else uses: others may do when it lets them go.
pub fn to_release(cycle: &Cycle<'_>) -> Option<String> {
    let demand = cycle.devices.as_ref()?;
    let unused = |claim: &&&ResourceClaim| consumers(claim).all(|uid| uid == cycle.pod.uid);
    let useless = |claim: &&&ResourceClaim| cycle.nodes.iter().any(|node| !is_reached(claim, node));
    demand.allocated.iter().filter(unused).find(useless)?.metadata.name.clone()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::cache::Cache;

    fn pod(claims: &[&str]) -> PodInfo {
        let claims: Vec<_> = claims.iter().map(|name| json!({"name": name, "resourceClaimName": name})).collect();
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"containers": [], "resourceClaims": claims}});
        PodInfo::new(Arc::new(from_value(pod).unwrap()))
    }

    /// Nodes `a` and `b` with a slice each.
    fn cluster(a: &Value, b: &Value) -> Cache {
        let mut cache = Cache::default();
        for (name, devices) in [("a", a), ("b", b)] {
            cache.set_node(&from_value(json!({"metadata": {"name": name}})).unwrap());
            let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
            let spec = json!({"driver": "d.test", "nodeName": name, "pool": pool, "devices": devices});
            let slice = json!({"metadata": {"name": name}, "spec": spec});
            cache.devices.slices.insert(name.into(), from_value(slice).unwrap());
        }
        let selector = json!({"cel": {"expression": "device.driver == 'd.test'"}});
        let class = json!({"metadata": {"name": "k"}, "spec": {"selectors": [selector]}});
        cache.devices.classes.insert("k".into(), from_value(class).unwrap());
        cache
    }

    fn claim(cache: &mut Cache, name: &str, devices: Value) {
        let claim = json!({"metadata": {"name": name, "namespace": "n", "uid": name}, "spec": {"devices": devices}});
        cache.devices.set_claim(("n".into(), name.into()), from_value(claim).unwrap());
    }

    /// The devices of each claim on a node, or why there are none.
    fn given(cache: &Cache, pod: &PodInfo, node: &str) -> Result<Vec<Vec<String>>, Vec<String>> {
        let cycle = Cycle::new(pod, cache, cache.nodes().collect());
        let devices = |reservation: Reservation| {
            let devices = reservation.allocation.and_then(|allocation| allocation.devices?.results).unwrap_or_default();
            devices.into_iter().map(|result| format!("{}={}", result.request, result.device)).collect()
        };
        let plan = plan(&cycle, cache.node(node).unwrap()).map_err(|refusal| refusal.reasons)?;
        Ok(plan.into_iter().map(devices).collect())
    }

    fn exactly(more: &Value) -> Value {
        let mut exactly = json!({"deviceClassName": "k", "allocationMode": "ExactCount", "count": 1});
        exactly.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        exactly
    }

    #[test]
    fn devices_are_chosen_by_expression_and_count() {
        let model = |name: &str, model: &str| json!({"name": name, "attributes": {"model": {"string": model}}});
        let mut cache = cluster(&json!([model("d0", "small")]), &json!([model("d0", "small"), model("d1", "big")]));
        let big = json!([{"cel": {"expression": "device.attributes['d.test'].model == 'big'"}}]);
        claim(&mut cache, "one", json!({"requests": [{"name": "r", "exactly": exactly(&json!({"selectors": big}))}]}));
        claim(&mut cache, "two", json!({"requests": [{"name": "r", "exactly": exactly(&json!({"count": 2}))}]}));
        let none = Err(vec!["cannot allocate all claims".to_owned()]);
        assert_eq!(given(&cache, &pod(&["one"]), "a"), none);
        assert_eq!(given(&cache, &pod(&["one"]), "b"), Ok(vec![vec!["r=d1".to_owned()]]));
        assert_eq!(given(&cache, &pod(&["two"]), "b"), Ok(vec![vec!["r=d0".to_owned(), "r=d1".to_owned()]]));
        assert_eq!(given(&cache, &pod(&["one", "two"]), "b"), none, "no device is had twice");
    }

    #[test]
    fn constraints_alternatives_and_all_that_there_are() {
        let on = |name: &str, socket: i64| json!({"name": name, "attributes": {"socket": {"int": socket}}});
        let mut cache = cluster(&json!([on("d0", 0), on("d1", 1), on("d2", 1)]), &json!([]));
        let request = |name: &str, more: Value| json!({"name": name, "exactly": exactly(&more)});
        let pair = [request("r", json!({})), request("s", json!({}))];
        let same = json!([{"matchAttribute": "d.test/socket"}]);
        claim(&mut cache, "same", json!({"requests": pair, "constraints": same}));
        let together = Ok(vec![vec!["r=d1".to_owned(), "s=d2".to_owned()]]);
        assert_eq!(given(&cache, &pod(&["same"]), "a"), together);
        let sub = |name: &str, count: i64| {
            let mut sub = exactly(&json!({"count": count}));
            sub["name"] = name.into();
            sub
        };
        let either = json!([{"name": "r", "firstAvailable": [sub("many", 9), sub("few", 1)]}]);
        claim(&mut cache, "either", json!({"requests": either}));
        assert_eq!(given(&cache, &pod(&["either"]), "a"), Ok(vec![vec!["r/few=d0".to_owned()]]));
        let all = json!({"deviceClassName": "k", "allocationMode": "All"});
        claim(&mut cache, "all", json!({"requests": [{"name": "r", "exactly": all}]}));
        assert_eq!(given(&cache, &pod(&["all"]), "a").map(|all| all[0].len()), Ok(3));
        assert!(given(&cache, &pod(&["all"]), "b").is_err(), "all of nothing is nothing");
    }

    #[test]
    fn taints_have_to_be_tolerated_and_parts_to_be_left() {
        let taint = json!([{"key": "broken", "effect": "NoSchedule"}]);
        let half = |name: &str| {
            let uses = json!([{"counterSet": "card", "counters": {"memory": {"value": "20Gi"}}}]);
            json!({"name": name, "consumesCounters": uses})
        };
        let mut cache =
            cluster(&json!([{"name": "d0", "taints": taint}]), &json!([half("d0"), half("d1"), half("d2")]));
        let counters = json!([{"name": "card", "counters": {"memory": {"value": "40Gi"}}}]);
        let pool = json!({"name": "b", "generation": 1, "resourceSliceCount": 2});
        let spec = json!({"driver": "d.test", "nodeName": "b", "pool": pool, "sharedCounters": counters});
        let slice = json!({"metadata": {"name": "c"}, "spec": spec});
        cache.devices.slices.insert("c".into(), from_value(slice).unwrap());
        cache.devices.slices.get_mut("b").unwrap().spec.pool.resource_slice_count = 2;
        let request = |more: Value| json!({"requests": [{"name": "r", "exactly": exactly(&more)}]});
        claim(&mut cache, "plain", request(json!({})));
        claim(&mut cache, "brave", request(json!({"tolerations": [{"key": "broken", "operator": "Exists"}]})));
        assert!(given(&cache, &pod(&["plain"]), "a").is_err());
        assert!(given(&cache, &pod(&["brave"]), "a").is_ok());
        claim(&mut cache, "two", request(json!({"count": 2})));
        claim(&mut cache, "three", request(json!({"count": 3})));
        assert!(given(&cache, &pod(&["two"]), "b").is_ok());
        assert!(given(&cache, &pod(&["three"]), "b").is_err(), "the card has memory for two");
    }

    #[test]
    fn what_has_been_given_is_kept_and_what_was_decided_counts() {
        let mut cache = cluster(&json!([{"name": "d0"}]), &json!([{"name": "d0"}]));
        let one = json!({"requests": [{"name": "r", "exactly": exactly(&json!({}))}]});
        claim(&mut cache, "c", one.clone());
        claim(&mut cache, "other", one);
        let pod = pod(&["c"]);
        assert_eq!(before(&pod, &cache.devices), None);
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let reservations = plan(&cycle, cache.node("b").unwrap()).unwrap();
        cache.devices.decide("another", &reservations);
        let why = before(&pod, &cache.devices);
        assert_eq!(why.as_deref(), Some("resource claim n/c is in the process of being allocated"));
        let other = self::pod(&["other"]);
        assert!(given(&cache, &other, "a").is_ok() && given(&cache, &other, "b").is_err());
        let mut claim = cache.devices.claims[&("n".to_owned(), "c".to_owned())].clone();
        claim.status.get_or_insert_default().allocation.clone_from(&reservations[0].allocation);
        cache.devices.set_claim(("n".into(), "c".into()), claim);
        assert!(cache.devices.decided.is_empty());
        assert_eq!(given(&cache, &pod, "b"), Ok(vec![Vec::new()]), "it is only reserved");
        assert_eq!(given(&cache, &pod, "a"), Err(vec!["resourceclaim not available on the node".to_owned()]));
    }

    #[test]
    fn a_missing_class_is_said_and_a_mistake_stops_everything() {
        let mut cache = cluster(&json!([{"name": "d0"}]), &json!([]));
        let wrong = json!([{"cel": {"expression": "device.attributes['d.test'].model == 'big'"}}]);
        claim(&mut cache, "c", json!({"requests": [{"name": "r", "exactly": exactly(&json!({"selectors": wrong}))}]}));
        let pod = pod(&["c"]);
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let refusal = plan(&cycle, cache.node("a").unwrap()).unwrap_err();
        assert!(refusal.is_failure);
        assert_eq!(
            refusal.reasons,
            ["running \"DynamicResources\" filter plugin: claim n/c: selector #0 on device d.test/a/d0: \
              CEL runtime error: no such key: model"]
        );
        drop(cycle);
        cache.devices.classes.clear();
        assert_eq!(before(&pod, &cache.devices).as_deref(), Some("request r: device class k does not exist"));
    }
}
