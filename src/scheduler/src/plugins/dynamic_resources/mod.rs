//! The DynamicResources plugin (DRA): a Pod waits for its ResourceClaims and runs where their devices are available.
//!
//! `demand` parses the claims once per scheduling cycle. For each node, `search` looks for accessible devices that
//! satisfy all of them. The allocation is written to the claims before the Pod is bound.

mod demand;
mod search;

use std::collections::HashMap;

use component_helpers::labels::node_matches;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceClass, ResourceClaim, ResourceSlice};

pub use self::demand::Demand;
use super::Rejection;
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

/// Maximum number of consumers in a claim's `status.reservedFor`.
const RESERVED_MAX: usize = 256;

/// The cached DRA objects.
#[derive(Debug, Default)]
pub struct Devices {
    /// ResourceClaims by namespace and name.
    pub claims: HashMap<(String, String), ResourceClaim>,
    /// DeviceClasses by name.
    pub classes: HashMap<String, DeviceClass>,
    /// ResourceSlices by name.
    pub slices: HashMap<String, ResourceSlice>,
    /// In-flight allocations not yet observed in their claims, by claim UID, with the UID of the Pod.
    pub assumed: HashMap<String, (String, AllocationResult)>,
}

/// An update to a ResourceClaim that must be written before its Pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct Reservation {
    /// The claim name.
    pub claim: String,
    /// The claim UID, to detect a re-created claim.
    pub uid: String,
    /// The new allocation, or `None` if the claim is already allocated.
    pub allocation: Option<AllocationResult>,
}

impl Devices {
    fn claim(&self, pod: &PodInfo, name: &str) -> Option<&ResourceClaim> {
        self.claims.get(&(pod.namespace.clone(), name.to_owned()))
    }

    /// Adds or updates a claim, and drops its in-flight allocation once the claim is allocated.
    pub fn set_claim(&mut self, key: (String, String), claim: ResourceClaim) {
        if allocation(&claim).is_some() {
            self.assumed.remove(uid(&claim));
        }
        self.claims.insert(key, claim);
    }

    /// Records a Pod's allocations as in flight until the claims reflect them.
    pub fn assume(&mut self, pod: &str, reservations: &[Reservation]) {
        for reservation in reservations {
            if let Some(allocation) = &reservation.allocation {
                self.assumed.insert(reservation.uid.clone(), (pod.to_owned(), allocation.clone()));
            }
        }
    }

    /// Drops the in-flight allocations of a Pod.
    pub fn forget(&mut self, pod: &str) {
        self.assumed.retain(|_, (owner, _)| owner != pod);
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

/// Returns the names of a Pod's claims, or `None` if one has yet to be created from its template.
fn names(pod: &PodInfo) -> Option<Vec<&str>> {
    let requested = pod.pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    let statuses =
        pod.pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()).unwrap_or_default();
    let mut names = Vec::new();
    for claim in requested {
        match (&claim.resource_claim_name, statuses.iter().find(|status| status.name == claim.name)) {
            (Some(name), _) => names.push(name.as_str()),
            // A status without a name means that no claim is needed.
            (None, Some(status)) => names.extend(status.resource_claim_name.as_deref()),
            (None, None) => return None,
        }
    }

    Some(names)
}

/// Returns whether all of a Pod's claims exist and none is being deleted.
pub fn claims_exist(pod: &PodInfo, devices: &Devices) -> bool {
    let exists = |name: &str| devices.claim(pod, name).is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
    names(pod).is_some_and(|names| names.into_iter().all(exists))
}

/// Returns the reason, if any, that the Pod's claims rule out every node.
pub fn pre_filter(pod: &PodInfo, devices: &Devices) -> Option<String> {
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

        if devices.assumed.contains_key(uid(claim)) {
            return Some(format!("resource claim {}/{name} is in the process of being allocated", pod.namespace));
        }
        if let Some((request, class)) = demand::classes(claim).find(|(_, class)| !devices.classes.contains_key(*class))
        {
            return Some(format!("request {request}: device class {class} does not exist"));
        }
    }

    None
}

/// Rejects nodes that cannot access the allocated devices or satisfy the unallocated claims.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    plan(cycle, node).map(drop)
}

/// Returns the claim updates needed to run the Pod on `node`.
///
/// # Errors
/// Returns the rejection if the claims cannot be satisfied there.
pub fn plan(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Vec<Reservation>, Rejection> {
    let Some(demand) = &cycle.devices else { return Ok(Vec::new()) };
    let mut allocations = search::allocate(demand, node)?.into_iter();
    if demand.allocated.iter().any(|claim| !is_accessible(claim, node)) {
        return Err(Rejection::unresolvable("resourceclaim not available on the node"));
    }

    let reservation = |claim: &ResourceClaim, allocation| Reservation {
        claim: claim.metadata.name.clone().unwrap_or_default(),
        uid: uid(claim).to_owned(),
        allocation,
    };
    let shared = demand.allocated.iter().filter(|claim| !is_reserved(claim, cycle.pod));
    let mut reservations: Vec<_> = shared.map(|claim| reservation(claim, None)).collect();
    reservations.extend(demand.claims.iter().map(|requested| reservation(requested.claim, allocations.next())));
    Ok(reservations)
}

fn is_accessible(claim: &ResourceClaim, node: &NodeInfo) -> bool {
    let selector = allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| node_matches(selector, &node.name, &node.labels))
}

/// Returns a claim worth deallocating: no other Pod uses it, and some node cannot access its devices.
pub fn claim_to_deallocate(cycle: &Cycle<'_>) -> Option<String> {
    let demand = cycle.devices.as_ref()?;
    let unused = |claim: &&&ResourceClaim| consumers(claim).all(|uid| uid == cycle.pod.uid);
    let inaccessible = |claim: &&&ResourceClaim| cycle.nodes.iter().any(|node| !is_accessible(claim, node));
    demand.allocated.iter().filter(unused).find(inaccessible)?.metadata.name.clone()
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

    /// Builds nodes `a` and `b` with one ResourceSlice each.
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

    /// Returns the devices allocated to each claim on `node`, or the rejection reasons.
    fn allocate_on(cache: &Cache, pod: &PodInfo, node: &str) -> Result<Vec<Vec<String>>, Vec<String>> {
        let cycle = Cycle::new(pod, cache, cache.nodes().collect());
        let devices = |reservation: Reservation| {
            let devices = reservation.allocation.and_then(|allocation| allocation.devices?.results).unwrap_or_default();
            devices.into_iter().map(|result| format!("{}={}", result.request, result.device)).collect()
        };
        let plan = plan(&cycle, cache.node(node).unwrap()).map_err(|rejection| rejection.reasons)?;
        Ok(plan.into_iter().map(devices).collect())
    }

    fn exactly(overrides: &Value) -> Value {
        let mut exactly = json!({"deviceClassName": "k", "allocationMode": "ExactCount", "count": 1});
        exactly.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        exactly
    }

    #[test]
    fn devices_are_selected_by_cel_and_count() {
        let model = |name: &str, model: &str| json!({"name": name, "attributes": {"model": {"string": model}}});
        let mut cache = cluster(&json!([model("d0", "small")]), &json!([model("d0", "small"), model("d1", "big")]));
        let big = json!([{"cel": {"expression": "device.attributes['d.test'].model == 'big'"}}]);
        claim(&mut cache, "one", json!({"requests": [{"name": "r", "exactly": exactly(&json!({"selectors": big}))}]}));
        claim(&mut cache, "two", json!({"requests": [{"name": "r", "exactly": exactly(&json!({"count": 2}))}]}));
        let none = Err(vec!["cannot allocate all claims".to_owned()]);
        assert_eq!(allocate_on(&cache, &pod(&["one"]), "a"), none);
        assert_eq!(allocate_on(&cache, &pod(&["one"]), "b"), Ok(vec![vec!["r=d1".to_owned()]]));
        assert_eq!(allocate_on(&cache, &pod(&["two"]), "b"), Ok(vec![vec!["r=d0".to_owned(), "r=d1".to_owned()]]));
        assert_eq!(allocate_on(&cache, &pod(&["one", "two"]), "b"), none, "a device is allocated only once");
    }

    #[test]
    fn constraints_subrequests_and_all_mode_are_honored() {
        let on = |name: &str, socket: i64| json!({"name": name, "attributes": {"socket": {"int": socket}}});
        let mut cache = cluster(&json!([on("d0", 0), on("d1", 1), on("d2", 1)]), &json!([]));
        let request = |name: &str, overrides: Value| json!({"name": name, "exactly": exactly(&overrides)});
        let pair = [request("r", json!({})), request("s", json!({}))];
        let same = json!([{"matchAttribute": "d.test/socket"}]);
        claim(&mut cache, "same", json!({"requests": pair, "constraints": same}));
        let together = Ok(vec![vec!["r=d1".to_owned(), "s=d2".to_owned()]]);
        assert_eq!(allocate_on(&cache, &pod(&["same"]), "a"), together);

        let sub = |name: &str, count: i64| {
            let mut sub = exactly(&json!({"count": count}));
            sub["name"] = name.into();
            sub
        };
        let either = json!([{"name": "r", "firstAvailable": [sub("many", 9), sub("few", 1)]}]);
        claim(&mut cache, "either", json!({"requests": either}));
        assert_eq!(allocate_on(&cache, &pod(&["either"]), "a"), Ok(vec![vec!["r/few=d0".to_owned()]]));

        let all = json!({"deviceClassName": "k", "allocationMode": "All"});
        claim(&mut cache, "all", json!({"requests": [{"name": "r", "exactly": all}]}));
        assert_eq!(allocate_on(&cache, &pod(&["all"]), "a").map(|all| all[0].len()), Ok(3));
        assert!(allocate_on(&cache, &pod(&["all"]), "b").is_err(), "mode All needs at least one device");
    }

    #[test]
    fn device_taints_and_shared_counters_limit_allocation() {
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

        let request = |overrides: Value| json!({"requests": [{"name": "r", "exactly": exactly(&overrides)}]});
        claim(&mut cache, "plain", request(json!({})));
        claim(&mut cache, "brave", request(json!({"tolerations": [{"key": "broken", "operator": "Exists"}]})));
        assert!(allocate_on(&cache, &pod(&["plain"]), "a").is_err());
        assert!(allocate_on(&cache, &pod(&["brave"]), "a").is_ok());

        claim(&mut cache, "two", request(json!({"count": 2})));
        claim(&mut cache, "three", request(json!({"count": 3})));
        assert!(allocate_on(&cache, &pod(&["two"]), "b").is_ok());
        assert!(allocate_on(&cache, &pod(&["three"]), "b").is_err(), "the card has memory for two");
    }

    #[test]
    fn in_flight_and_persisted_allocations_are_respected() {
        let mut cache = cluster(&json!([{"name": "d0"}]), &json!([{"name": "d0"}]));
        let one = json!({"requests": [{"name": "r", "exactly": exactly(&json!({}))}]});
        claim(&mut cache, "c", one.clone());
        claim(&mut cache, "other", one);
        let pod = pod(&["c"]);
        assert_eq!(pre_filter(&pod, &cache.devices), None);

        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let reservations = plan(&cycle, cache.node("b").unwrap()).unwrap();
        cache.devices.assume("another", &reservations);
        let reason = pre_filter(&pod, &cache.devices);
        assert_eq!(reason.as_deref(), Some("resource claim n/c is in the process of being allocated"));
        let other = self::pod(&["other"]);
        assert!(allocate_on(&cache, &other, "a").is_ok() && allocate_on(&cache, &other, "b").is_err());

        let mut claim = cache.devices.claims[&("n".to_owned(), "c".to_owned())].clone();
        claim.status.get_or_insert_default().allocation.clone_from(&reservations[0].allocation);
        cache.devices.set_claim(("n".into(), "c".into()), claim);
        assert!(cache.devices.assumed.is_empty());
        assert_eq!(allocate_on(&cache, &pod, "b"), Ok(vec![Vec::new()]), "an allocated claim only needs a reservation");
        assert_eq!(allocate_on(&cache, &pod, "a"), Err(vec!["resourceclaim not available on the node".to_owned()]));
    }

    #[test]
    fn cel_error_and_missing_class_are_reported() {
        let mut cache = cluster(&json!([{"name": "d0"}]), &json!([]));
        let wrong = json!([{"cel": {"expression": "device.attributes['d.test'].model == 'big'"}}]);
        claim(&mut cache, "c", json!({"requests": [{"name": "r", "exactly": exactly(&json!({"selectors": wrong}))}]}));
        let pod = pod(&["c"]);
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let rejection = plan(&cycle, cache.node("a").unwrap()).unwrap_err();
        assert!(rejection.is_failure);

        assert_eq!(
            rejection.reasons,
            ["running \"DynamicResources\" filter plugin: claim n/c: selector #0 on device d.test/a/d0: \
              CEL runtime error: no such key: model"]
        );

        drop(cycle);
        cache.devices.classes.clear();
        assert_eq!(pre_filter(&pod, &cache.devices).as_deref(), Some("request r: device class k does not exist"));
    }
}
