//! Tests of the plugin as a whole, on a cache of two nodes.

use std::sync::Arc;

use component_base::entropy::SeededEntropy;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, from_value, json};

use super::*;
use crate::{
    cache::Cache,
    framework::{Decision, decide},
};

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
        cache.set_node(
            &from_value(json!({"metadata": {"name": name}, "status": {"allocatable": {"pods": "110"}}})).unwrap(),
        );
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
        let is_new = !matches!(reservation.source, ClaimSource::Allocated(_));
        let devices = results(&reservation.allocation).iter().filter(|_| is_new);
        devices.map(|result| format!("{}={}", result.request, result.device)).collect()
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
    let mut cache = cluster(&json!([{"name": "d0", "taints": taint}]), &json!([half("d0"), half("d1"), half("d2")]));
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
    let mut reservations = plan(&cycle, cache.node("b").unwrap()).unwrap();
    drop(cycle);
    cache.devices.assume(&pod, &mut reservations, &SeededEntropy::new(1));
    let reason = pre_filter(&pod, &cache.devices);
    assert_eq!(reason.as_deref(), Some("resource claim n/c is in the process of being allocated"));
    let other = self::pod(&["other"]);
    assert!(allocate_on(&cache, &other, "a").is_ok() && allocate_on(&cache, &other, "b").is_err());

    let mut claim = cache.devices.claims[&("n".to_owned(), "c".to_owned())].clone();
    claim.status.get_or_insert_default().allocation = Some(reservations[0].allocation.clone());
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

/// Runs a scheduling cycle, and assumes its result as the main loop does.
fn schedule(cache: &mut Cache, pod: &PodInfo, entropy: &SeededEntropy) -> Option<(String, Vec<Reservation>)> {
    let Decision::Node { node, mut devices, .. } = decide(pod, cache, 0) else {
        return None;
    };
    cache.devices.assume(pod, &mut devices, entropy);
    Some((node, devices))
}

/// Delivers the watch event for a written reservation.
fn persist(cache: &mut Cache, reservation: &Reservation, devices: &Value) {
    let key = ("n".to_owned(), reservation.claim.clone());
    let mut claim = cache.devices.claims[&key].clone();
    claim.status = from_value(json!({"allocation": reservation.allocation, "devices": devices})).unwrap();
    cache.devices.set_claim(key, claim);
}

fn gpu_pod(uid: &str, status: &Value) -> PodInfo {
    let container = json!({"name": "c", "resources": {"requests": {"d.test/gpu": "1"}}});
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": uid}, "spec": {"containers": [container]},
        "status": status});
    PodInfo::new(Arc::new(from_value(pod).unwrap()))
}

/// Builds a cluster in which DRA provides one `d.test/gpu` on node `a`, and a device plugin one on node `b`.
fn mixed_cluster() -> Cache {
    let mut cache = cluster(&json!([{"name": "d0"}]), &json!([{"name": "d0"}]));
    cache.devices.classes.get_mut("k").unwrap().spec.extended_resource_name = Some("d.test/gpu".to_owned());
    let allocatable = json!({"pods": "110", "d.test/gpu": "1"});
    cache.set_node(&from_value(json!({"metadata": {"name": "b"}, "status": {"allocatable": allocatable}})).unwrap());
    cache
}

#[test]
fn extended_resource_comes_from_dra_unless_the_node_advertises_it() {
    let mut cache = mixed_cluster();
    let entropy = SeededEntropy::new(1);
    let mut placed = HashMap::new();
    for uid in ["1", "2"] {
        let pod = gpu_pod(uid, &json!({}));
        let (node, reservations) = schedule(&mut cache, &pod, &entropy).unwrap();
        cache.add_pod(&node, Arc::new(pod));
        placed.insert(node, reservations);
    }

    assert_eq!(placed["b"], []);
    let [Reservation { claim, source: ClaimSource::Generated(generated), allocation }] = &placed["a"][..] else {
        panic!("no generated claim")
    };
    assert!(claim.starts_with("p-extended-resources-"), "{claim}");
    assert_eq!(generated.mappings[0].request_name, results(allocation)[0].request);

    let Decision::Unschedulable { message, .. } = decide(&gpu_pod("3", &json!({})), &cache, 0) else { panic!("fits") };
    assert!(message.contains("1 Insufficient d.test/gpu, 1 cannot allocate all claims."), "{message}");
}

#[test]
fn generated_claim_of_an_earlier_attempt_is_deleted_and_replaced() {
    let mut cache = mixed_cluster();
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "controller": true});
    let annotations = json!({"resource.kubernetes.io/extended-resource-claim": "true"});
    let stale =
        json!({"metadata": {"name": "old", "annotations": annotations, "ownerReferences": [owner]}, "spec": {}});
    cache.devices.set_claim(("n".into(), "old".into()), from_value(stale).unwrap());
    let pod =
        gpu_pod("1", &json!({"extendedResourceClaimStatus": {"resourceClaimName": "old", "requestMappings": []}}));
    let Decision::Unschedulable { release, .. } = decide(&pod, &cache, 0) else { panic!("fits") };
    assert_eq!(release, Some(Release::Delete("old".to_owned())));

    cache.devices.claims.clear();
    assert!(allocate_on(&cache, &pod, "a").is_ok());
    assert!(allocate_on(&cache, &pod, "b").is_err(), "the Pod's status would name a claim that does not exist");
}

#[test]
fn node_with_the_preferred_subrequest_scores_higher() {
    let mut cache = cluster(&json!([{"name": "d0"}]), &json!([{"name": "d0"}, {"name": "d1"}]));
    let sub = |name: &str, count: i64| exactly(&json!({"name": name, "count": count}));
    claim(&mut cache, "c", json!({"requests": [{"name": "r", "firstAvailable": [sub("two", 2), sub("one", 1)]}]}));
    for round in 0..2 {
        assert!(matches!(decide(&pod(&["c"]), &cache, round), Decision::Node { node, .. } if node == "b"));
    }
}

#[test]
fn claim_is_deallocated_after_a_binding_failure() {
    let device = json!({"name": "d0", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]});
    let mut cache = cluster(&json!([device]), &json!([]));
    claim(&mut cache, "c", json!({"requests": [{"name": "r", "exactly": exactly(&json!({}))}]}));
    let pod = pod(&["c"]);
    let (_, reservations) = schedule(&mut cache, &pod, &SeededEntropy::new(1)).unwrap();
    persist(&mut cache, &reservations[0], &json!([]));
    assert_eq!(readiness(cache.devices.claim(&pod, "c").unwrap()), Readiness::Pending);
    assert!(allocate_on(&cache, &pod, "a").is_ok(), "a new leader resumes the wait");

    let broken = json!({"type": "Broken", "status": "True", "reason": "R", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let status = json!({"driver": "d.test", "pool": "a", "device": "d0", "conditions": [broken]});
    persist(&mut cache, &reservations[0], &json!([status]));
    let Decision::Unschedulable { release, .. } = decide(&pod, &cache, 0) else { panic!("fits") };
    assert_eq!(release, Some(Release::Deallocate("c".to_owned())));
}

#[test]
fn device_with_shares_is_not_allocated_exclusively_nor_the_reverse() {
    for shared_first in [true, false] {
        let mut cache = cluster(&json!([{"name": "d0", "allowMultipleAllocations": shared_first}]), &json!([]));
        for name in ["first", "second"] {
            claim(&mut cache, name, json!({"requests": [{"name": "r", "exactly": exactly(&json!({}))}]}));
        }
        schedule(&mut cache, &pod(&["first"]), &SeededEntropy::new(1)).unwrap();
        assert_eq!(allocate_on(&cache, &pod(&["second"]), "a").is_ok(), shared_first);

        let devices = cache.devices.slices.get_mut("a").unwrap().spec.devices.as_mut().unwrap();
        devices[0].allow_multiple_allocations = Some(!shared_first);
        assert!(allocate_on(&cache, &pod(&["second"]), "a").is_err());
    }
}

/// A device of the property test, with `size` units of capacity. While allocated it consumes `counters` of [`COUNTERS`].
struct ModelDevice {
    is_shared: bool,
    size: i64,
    counters: i64,
}

const COUNTERS: i64 = 6;

/// Returns whether no capacity or counter is exceeded by `grants`, each a device index and a requested capacity.
fn is_valid(devices: &[ModelDevice], grants: &[(usize, i64)]) -> bool {
    let mut counters = 0;
    for (index, device) in devices.iter().enumerate() {
        let own: Vec<i64> = grants.iter().filter(|(other, _)| *other == index).map(|(_, size)| *size).collect();
        if own.iter().sum::<i64>() > device.size || (own.len() > 1 && !device.is_shared) {
            return false;
        }
        counters += if own.is_empty() { 0 } else { device.counters };
    }
    counters <= COUNTERS
}

/// Returns whether any choice of devices for `requests` is valid.
fn is_satisfiable(devices: &[ModelDevice], grants: &[(usize, i64)], requests: &[i64]) -> bool {
    let Some((size, rest)) = requests.split_first() else {
        return is_valid(devices, grants);
    };
    (0..devices.len()).any(|index| is_satisfiable(devices, &[grants, &[(index, *size)]].concat(), rest))
}

fn model_cluster(devices: &[ModelDevice]) -> Cache {
    let listed = devices.iter().enumerate().map(|(index, device)| {
        let counters = json!([{"counterSet": "card", "counters": {"slots": {"value": device.counters.to_string()}}}]);
        json!({"name": index.to_string(), "allowMultipleAllocations": device.is_shared,
            "capacity": {"size": {"value": device.size.to_string()}}, "consumesCounters": counters})
    });
    let mut cache = cluster(&listed.collect(), &json!([]));

    let counters = json!([{"name": "card", "counters": {"slots": {"value": COUNTERS.to_string()}}}]);
    let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 2});
    let spec = json!({"driver": "d.test", "nodeName": "a", "pool": pool, "sharedCounters": counters});
    cache.devices.slices.insert("c".into(), from_value(json!({"metadata": {"name": "c"}, "spec": spec})).unwrap());
    cache.devices.slices.get_mut("a").unwrap().spec.pool.resource_slice_count = 2;
    cache.devices.classes.get_mut("k").unwrap().spec.selectors = None;
    cache
}

#[test]
fn claims_fit_exactly_when_no_capacity_or_counter_would_be_exceeded() {
    let mut outcomes = [0; 2];
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let entropy = SeededEntropy::new(seed);
        let devices: Vec<_> = (0..3)
            .map(|_| ModelDevice {
                is_shared: rng.random_bool(0.7),
                size: rng.random_range(4..12),
                counters: rng.random_range(0..5),
            })
            .collect();
        let mut cache = model_cluster(&devices);
        let mut held: Vec<(String, Vec<(usize, i64)>)> = Vec::new();
        let mut share_ids = HashSet::new();

        for step in 0..30 {
            if !held.is_empty() && rng.random_bool(0.3) {
                let (name, _) = held.swap_remove(rng.random_range(0..held.len()));
                cache.devices.forget(&name);
                cache.devices.claims.remove(&("n".to_owned(), name));
            }

            let name = step.to_string();
            let sizes: Vec<i64> = (0..rng.random_range(1..4)).map(|_| rng.random_range(1..6)).collect();
            let requests = sizes.iter().enumerate().map(|(index, size)| {
                let capacity = json!({"capacity": {"requests": {"size": size.to_string()}}});
                json!({"name": index.to_string(), "exactly": exactly(&capacity)})
            });
            claim(&mut cache, &name, json!({"requests": requests.collect::<Value>()}));
            let pod = PodInfo { uid: name.clone(), ..pod(&[&name]) };

            let before: Vec<_> = held.iter().flat_map(|(_, grants)| grants).copied().collect();
            let scheduled = schedule(&mut cache, &pod, &entropy);
            assert_eq!(scheduled.is_some(), is_satisfiable(&devices, &before, &sizes), "seed {seed}, step {step}");
            outcomes[usize::from(scheduled.is_some())] += 1;
            let Some((_, reservations)) = scheduled else {
                continue;
            };

            let mut grants = Vec::new();
            for (result, size) in results(&reservations[0].allocation).iter().zip(&sizes) {
                assert!(result.share_id.clone().is_none_or(|id| share_ids.insert(id)), "share IDs are unique");
                grants.push((result.device.parse().unwrap(), *size));
            }
            assert_eq!(grants.len(), sizes.len());
            assert!(is_valid(&devices, &[before, grants.clone()].concat()), "seed {seed}, step {step}");

            // The others stay in flight.
            if rng.random() {
                persist(&mut cache, &reservations[0], &Value::Null);
            }
            held.push((name, grants));
        }
    }
    assert!(outcomes.iter().all(|count| *count > 100), "{outcomes:?}");
}
