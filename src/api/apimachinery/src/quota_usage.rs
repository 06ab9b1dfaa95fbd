//! The ResourceQuota usage of one object. Admission and the quota controller share this code, so that charging and
//! recalculation agree.

use serde_json::Value;

use crate::{
    json::{array_at, str_at},
    pod_resources::{self, Resources, add, max_resources, read},
    quantity::{Format, Quantity},
};

/// The suffix of `CLASS.deviceclass.resource.k8s.io/devices`, which limits the requested devices of a DeviceClass.
pub const DEVICE_CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";

/// The maximum number of devices in a ResourceClaim's allocation.
const MAX_ALLOCATED_DEVICES: i64 = 32;

fn count(value: usize) -> Quantity {
    Quantity::from_i64(i64::try_from(value).unwrap_or(i64::MAX), Format::DecimalSi)
}

/// Returns the usage of `object`, of the resource `plural` in `group`, keyed by quota resource name.
pub fn usage(group: &str, plural: &str, object: &Value) -> Resources {
    let object_count = if group.is_empty() { format!("count/{plural}") } else { format!("count/{plural}.{group}") };
    let mut used = Resources::from([(object_count, count(1))]);
    match (group, plural) {
        ("", "pods") => {
            if is_terminal(object) {
                // A terminal Pod counts only towards `count/pods`.
                return used;
            }

            used.insert("pods".to_owned(), count(1));
            for (name, quantity) in total(object, "requests") {
                if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-") {
                    used.insert(name.clone(), quantity.clone());
                }
                used.insert(format!("requests.{name}"), quantity);
            }

            used.extend(
                total(object, "limits").into_iter().map(|(name, quantity)| (format!("limits.{name}"), quantity)),
            );
        }
        ("", "services") => {
            let ports = array_at(object, "/spec/ports");
            let explicit = ports.iter().filter(|port| port["nodePort"].as_i64().unwrap_or_default() != 0).count();
            let skips_allocation = object.pointer("/spec/allocateLoadBalancerNodePorts") == Some(&Value::Bool(false));
            let (node_ports, balancers) = match str_at(object, "/spec/type") {
                "NodePort" => (ports.len(), 0),
                "LoadBalancer" => (if skips_allocation { explicit } else { ports.len() }, 1),
                _ => (0, 0),
            };
            used.insert("services".to_owned(), count(1));
            used.insert("services.nodeports".to_owned(), count(node_ports));
            used.insert("services.loadbalancers".to_owned(), count(balancers));
        }
        ("", "persistentvolumeclaims") => {
            used.insert("persistentvolumeclaims".to_owned(), count(1));
            let class = str_at(object, "/spec/storageClassName");
            let requested = read(object.pointer("/spec/resources/requests")).remove("storage");
            let allocated = read(object.pointer("/status/allocatedResources")).remove("storage");
            let storage = requested.max(allocated);
            if !class.is_empty() {
                let prefix = format!("{class}.storageclass.storage.k8s.io");
                used.insert(format!("{prefix}/persistentvolumeclaims"), count(1));
                used.extend(storage.clone().map(|storage| (format!("{prefix}/requests.storage"), storage)));
            }
            used.extend(storage.map(|storage| ("requests.storage".to_owned(), storage)));
        }
        ("resource.k8s.io", "resourceclaims") => {
            for request in array_at(object, "/spec/devices/requests") {
                // Any one of the alternatives may be allocated, so each class is charged its largest.
                let mut worst_case = Resources::new();
                for alternative in array_at(request, "/firstAvailable").iter().chain(request.get("exactly")) {
                    max_resources(&mut worst_case, &device_usage(alternative));
                }
                add(&mut used, &worst_case);
            }
        }
        _ => {
            used.insert(plural.to_owned(), count(1));
        }
    }

    used
}

/// Returns the largest number of devices that an exact request or a subrequest can be allocated.
fn device_usage(request: &Value) -> Resources {
    let devices = match str_at(request, "/allocationMode") {
        "All" => MAX_ALLOCATED_DEVICES,
        _ => request["count"].as_i64().unwrap_or_default(),
    };
    let name = format!("{}{DEVICE_CLASS_SUFFIX}", str_at(request, "/deviceClassName"));
    Resources::from([(name, Quantity::from_i64(devices, Format::DecimalSi))])
}

/// Returns whether the Pod is in a terminal phase.
fn is_terminal(pod: &Value) -> bool {
    matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed")
}

/// Returns the Pod's effective `requests` or `limits` including overhead. Overhead is added only to limits that are
/// set.
fn total(pod: &Value, requirement: &str) -> Resources {
    let mut sum = pod_resources::total(pod, requirement);
    let mut overhead = read(pod.pointer("/spec/overhead"));
    overhead.retain(|name, _| requirement == "requests" || sum.contains_key(name));
    add(&mut sum, &overhead);
    sum
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_usage_includes_overhead_until_terminal() {
        let containers = json!([{"resources": {"requests": {"cpu": "500m"}, "limits": {"memory": "1Gi"}}}]);
        let mut pod = json!({"spec": {"containers": containers, "overhead": {"cpu": "10m", "memory": "1Mi"}}});
        let used = usage("", "pods", &pod);
        for (limit, quantity) in [
            ("cpu", "510m"),
            ("requests.cpu", "510m"),
            ("limits.memory", "1025Mi"),
            ("requests.memory", "1Mi"),
            ("pods", "1"),
        ] {
            assert_eq!(used[limit].canonical(), quantity, "{limit}");
        }

        assert!(!used.contains_key("limits.cpu"), "overhead must not create a limit");
        pod["status"] = json!({"phase": "Failed"});
        assert_eq!(usage("", "pods", &pod).into_keys().collect::<Vec<_>>(), ["count/pods"]);
    }

    #[test]
    fn resource_claim_is_charged_its_worst_case_per_device_class() {
        let exact = |class, count| json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
        let all = json!({"deviceClassName": "nic", "allocationMode": "All"});
        let requests =
            json!([{"exactly": exact("gpu", 2)}, {"firstAvailable": [exact("gpu", 4), exact("gpu", 1), all]}]);
        let used = usage("resource.k8s.io", "resourceclaims", &json!({"spec": {"devices": {"requests": requests}}}));
        assert_eq!(used["gpu.deviceclass.resource.k8s.io/devices"].canonical(), "6");
        assert_eq!(used["nic.deviceclass.resource.k8s.io/devices"].canonical(), "32");
        assert_eq!(used["count/resourceclaims.resource.k8s.io"].canonical(), "1");
    }
}
