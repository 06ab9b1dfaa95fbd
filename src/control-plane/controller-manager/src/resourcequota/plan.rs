//! Calculates quota usage. Objects are untyped JSON, because a quota can count any kind.

use std::collections::BTreeMap;

use apimachinery::{
    json::str_at,
    meta,
    pod_resources::{Resources, add},
    quantity::{Format, Quantity},
    quota_devices::{extended_usage, owner},
    quota_scopes::in_scope,
    quota_usage::{DEVICE_CLASS_SUFFIX, usage},
};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

/// The group and plural of ResourceClaims, which also count towards the limits of extended resources.
pub const CLAIMS: (&str, &str) = ("resource.k8s.io", "resourceclaims");
/// The group and plural of DeviceClasses, which name those extended resources.
pub const DEVICE_CLASSES: (&str, &str) = ("resource.k8s.io", "deviceclasses");

/// Returns the group and plural of the resource that a quota limit applies to, or `None` if this controller does not
/// track it.
pub fn resource_of(limit: &str) -> Option<(&str, &str)> {
    if let Some(counted) = limit.strip_prefix("count/") {
        let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
        return Some((group, plural));
    }

    Some(match limit {
        "pods" | "cpu" | "memory" | "ephemeral-storage" => ("", "pods"),
        "services" | "services.nodeports" | "services.loadbalancers" => ("", "services"),
        "persistentvolumeclaims" | "requests.storage" => ("", "persistentvolumeclaims"),
        "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas" => ("", limit),
        _ if limit.contains(".storageclass.storage.k8s.io/") => ("", "persistentvolumeclaims"),
        _ if limit.ends_with(DEVICE_CLASS_SUFFIX) => CLAIMS,
        _ if ["requests.", "limits.", "hugepages-"].iter().any(|prefix| limit.starts_with(prefix)) => ("", "pods"),
        _ => return None,
    })
}

/// Returns whether the usage of an object depends on more than its existence.
pub fn needs_full_objects(group: &str, plural: &str) -> bool {
    matches!((group, plural), ("", "pods" | "services" | "persistentvolumeclaims") | CLAIMS | DEVICE_CLASSES)
}

/// Returns the quota's new status, or `None` if it is up to date. `objects` holds the namespace's objects by group and
/// plural.
pub fn plan(quota: &Value, objects: &BTreeMap<(String, String), Vec<Value>>, now: Timestamp) -> Option<Value> {
    let empty = Map::new();
    let hard = quota.pointer("/spec/hard").and_then(Value::as_object).unwrap_or(&empty);
    let claimed = claimed_extended_resources(quota, objects);
    let mut used = Map::new();
    for limit in hard.keys() {
        let Some((group, plural)) = resource_of(limit) else { continue };
        let mut sum = claimed.get(limit).cloned().unwrap_or_else(|| Quantity::from_i64(0, Format::DecimalSi));
        for object in objects.get(&(group.to_owned(), plural.to_owned())).into_iter().flatten() {
            if is_charged(group, plural, object, quota, now)
                && let Some(quantity) = usage(group, plural, object).get(limit)
            {
                sum.add(quantity);
            }
        }
        used.insert(limit.clone(), sum.canonical().into());
    }

    let status = json!({"hard": hard, "used": used});
    let same = |field: &str| {
        let current = quota.pointer(&format!("/status/{field}")).and_then(Value::as_object).unwrap_or(&empty);
        let desired = status[field].as_object().unwrap_or(&empty);
        let read = |value: &Value| Quantity::from_json(value).ok();
        current.len() == desired.len()
            && desired.iter().all(|(name, value)| current.get(name).and_then(read) == read(value))
    };
    (!same("hard") || !same("used")).then_some(status)
}

/// Returns the usage of ResourceClaims against the limits of extended resources.
fn claimed_extended_resources(quota: &Value, objects: &BTreeMap<(String, String), Vec<Value>>) -> Resources {
    let [claims, classes, pods] = [CLAIMS, DEVICE_CLASSES, ("", "pods")]
        .map(|(group, plural)| objects.get(&(group.to_owned(), plural.to_owned())).map_or(&[][..], Vec::as_slice));

    let mut used = Resources::new();
    for claim in claims.iter().filter(|claim| in_scope(CLAIMS.0, CLAIMS.1, claim, quota)) {
        let pod = owner(claim).and_then(|(name, _)| pods.iter().find(|pod| meta::name(pod) == name));
        add(&mut used, &extended_usage(claim, classes, pod, claims));
    }
    used
}

/// Returns whether a terminating Pod's grace period has expired.
fn is_overdue(pod: &Value, now: Timestamp) -> bool {
    let at = str_at(pod, "/metadata/deletionTimestamp").parse::<Timestamp>();
    at.is_ok_and(|at| now > at)
}

/// Returns whether an object counts toward the quota.
fn is_charged(group: &str, plural: &str, object: &Value, quota: &Value, now: Timestamp) -> bool {
    let overdue = (group, plural) == ("", "pods") && is_overdue(object, now);
    !overdue && in_scope(group, plural, object, quota)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(spec: Value, resource: &str, objects: Vec<Value>) -> Value {
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        let objects = BTreeMap::from([((group.to_owned(), plural.to_owned()), objects)]);
        let now = "2026-01-01T00:00:00Z".parse().expect("a timestamp");
        let quota = json!({"spec": spec});
        let status = plan(&quota, &objects, now).expect("the status needs an update");
        let again = json!({"spec": quota["spec"], "status": status});
        assert_eq!(plan(&again, &objects, now), None, "an up-to-date status needs no write");
        status["used"].clone()
    }

    fn pod(cpu: &str, phase: &str) -> Value {
        json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu}, "limits": {"memory": "1Gi"}}}],
            "initContainers": [{"resources": {"requests": {"cpu": "300m"}}}], "overhead": {"cpu": "10m"}}, "status": {"phase": phase}})
    }

    #[test]
    fn pods_are_charged_until_they_finish() {
        let hard = json!({"hard": {"pods": "9", "count/pods": "9", "requests.cpu": "9", "limits.memory": "9Gi", "requests.example.com/x": "1"}});
        let pods = vec![pod("500m", "Running"), pod("100m", "Pending"), pod("1", "Failed")];
        let expected = json!({"pods": "2", "count/pods": "3", "requests.cpu": "820m", "limits.memory": "2Gi", "requests.example.com/x": "0"});
        assert_eq!(used(hard, "pods", pods), expected);
    }

    #[test]
    fn scopes_select_the_counted_pods() {
        let short = json!({"spec": {"containers": [], "activeDeadlineSeconds": 5}});
        let pods = vec![short, pod("1", "Running")];
        for (scope, count) in [
            ("Terminating", "1"),
            ("NotTerminating", "1"),
            ("BestEffort", "1"),
            ("NotBestEffort", "1"),
            ("PriorityClass", "0"),
        ] {
            assert_eq!(
                used(json!({"hard": {"pods": "9"}, "scopes": [scope]}), "pods", pods.clone())["pods"],
                count,
                "{scope}"
            );
        }
    }

    #[test]
    fn service_and_pvc_usage_is_counted() {
        let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30000}]);
        let services = vec![
            json!({"spec": {"type": "NodePort", "ports": ports}}),
            json!({"spec": {"type": "LoadBalancer", "ports": ports, "allocateLoadBalancerNodePorts": false}}),
            json!({"spec": {"type": "ClusterIP", "ports": ports}}),
        ];
        let hard = json!({"hard": {"services": "9", "services.nodeports": "9", "services.loadbalancers": "9"}});
        assert_eq!(
            used(hard, "services", services),
            json!({"services": "3", "services.nodeports": "3", "services.loadbalancers": "1"})
        );

        let claim = json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
        let hard =
            json!({"hard": {"requests.storage": "9Gi", "fast.storageclass.storage.k8s.io/requests.storage": "9Gi"}});
        let claims = used(hard, "persistentvolumeclaims", vec![claim.clone(), claim]);
        assert_eq!(
            claims,
            json!({"requests.storage": "2Gi", "fast.storageclass.storage.k8s.io/requests.storage": "2Gi"})
        );
    }

    #[test]
    fn extended_resource_usage_includes_the_claims_of_its_device_class() {
        let claim = json!({"spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": 2}}]}}});
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.test/gpu"}});
        let pod = json!({"spec": {"containers": [{"resources": {"requests": {"a.test/gpu": "1"}}}]}});
        let objects = [(CLAIMS, claim), (DEVICE_CLASSES, class), (("", "pods"), pod)]
            .map(|((group, plural), object)| ((group.to_owned(), plural.to_owned()), vec![object]));

        let quota = json!({"spec": {"hard": {"requests.a.test/gpu": "9"}}});
        let status = plan(&quota, &objects.into(), Timestamp::UNIX_EPOCH).expect("the status needs an update");
        assert_eq!(status["used"], json!({"requests.a.test/gpu": "3"}));
    }

    #[test]
    fn devices_are_counted_per_class() {
        let claim = json!({"spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": 2}}]}}});
        let [gpu, nic] = ["gpu", "nic"].map(|class| format!("{class}{DEVICE_CLASS_SUFFIX}"));
        let hard = json!({"hard": {gpu.as_str(): "9", nic.as_str(): "9"}});
        let used = used(hard, "resourceclaims.resource.k8s.io", vec![claim.clone(), claim]);
        assert_eq!(used, json!({gpu: "4", nic: "0"}));
    }
}
