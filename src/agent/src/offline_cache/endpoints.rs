//! Updates the endpoints of this node's Pods while the EndpointSlice controller is unreachable.

use apimachinery::json::is_condition_true;
use serde_json::{Value, json};

const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// Copies the IP and readiness of `pod` to its endpoints in `slice`. `is_published` is the Service's
/// `publishNotReadyAddresses`. Returns whether anything changed.
pub fn follow(slice: &mut Value, pod: &Value, is_published: bool) -> bool {
    let Some(uid) = pod["metadata"]["uid"].as_str() else { return false };
    let is_ipv6 = slice["addressType"] == "IPv6";
    let ips = pod["status"]["podIPs"].as_array().into_iter().flatten().filter_map(|ip| ip["ip"].as_str());
    let ip = ips.into_iter().find(|ip| ip.contains(':') == is_ipv6);
    let is_ready = is_condition_true(&pod["status"], "Ready");
    let conditions = json!({"ready": is_ready || is_published, "serving": is_ready, "terminating": false});
    let mut has_changed = false;
    for endpoint in slice.get_mut("endpoints").and_then(Value::as_array_mut).into_iter().flatten() {
        if endpoint["targetRef"]["uid"] != uid {
            continue;
        }
        let addresses = ip.map_or_else(|| endpoint["addresses"].clone(), |ip| json!([ip]));
        has_changed |= endpoint["addresses"] != addresses || endpoint["conditions"] != conditions;
        endpoint["addresses"] = addresses;
        endpoint["conditions"] = conditions.clone();
    }

    prefer_local(slice) || has_changed
}

/// Makes the endpoints on other nodes not ready while one on this node serves. Their state is unknown, and after a power cut
/// they may all be down. A headless Service keeps them, because its clients look for specific peers.
fn prefer_local(slice: &mut Value) -> bool {
    if slice["metadata"]["labels"].get(HEADLESS_LABEL).is_some() {
        return false;
    }
    let Some(endpoints) = slice.get_mut("endpoints").and_then(Value::as_array_mut) else { return false };

    // Conditions are not cached, so only `follow` and this function have set any.
    let has_local = endpoints.iter().any(|endpoint| endpoint["conditions"]["serving"] == true);
    let conditions = if has_local { json!({"ready": false}) } else { Value::Null };
    let is_remote =
        |endpoint: &&mut Value| endpoint["nodeName"].is_string() && endpoint["conditions"]["serving"].is_null();

    let mut has_changed = false;
    for endpoint in endpoints.iter_mut().filter(is_remote) {
        has_changed |= endpoint["conditions"] != conditions;
        endpoint["conditions"] = conditions.clone();
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_follows_the_ip_and_readiness_of_its_pod() {
        let mut slice = json!({"addressType": "IPv4", "endpoints": [
            {"addresses": ["127.64.0.2"], "targetRef": {"uid": "a"}}, {"addresses": ["10.0.0.9"]}]});
        let pod = |ip: &str, ready: &str| {
            json!({"metadata": {"uid": "a"}, "status": {"podIPs": [{"ip": "fd00::1"}, {"ip": ip}],
                "conditions": [{"type": "Ready", "status": ready}]}})
        };
        assert!(follow(&mut slice, &json!({"metadata": {"uid": "a"}}), false));
        assert_eq!(slice["endpoints"][0]["conditions"]["ready"], false, "the Pod has no status yet");
        assert!(follow(&mut slice, &pod("127.64.0.7", "True"), false));
        assert!(!follow(&mut slice, &pod("127.64.0.7", "True"), false));

        let endpoint = &slice["endpoints"][0];
        assert_eq!((&endpoint["addresses"], &endpoint["conditions"]["ready"]), (&json!(["127.64.0.7"]), &json!(true)));
        assert_eq!(slice["endpoints"][1], json!({"addresses": ["10.0.0.9"]}), "another Pod's endpoint");
        assert!(follow(&mut slice, &pod("127.64.0.7", "False"), true));
        assert_eq!(slice["endpoints"][0]["conditions"], json!({"ready": true, "serving": false, "terminating": false}));
    }

    #[test]
    fn remote_endpoints_are_used_only_while_no_local_one_serves() {
        let pod = |ready: &str| json!({"metadata": {"uid": "a"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        let mut slice = json!({"endpoints": [
            {"nodeName": "here", "targetRef": {"uid": "a"}}, {"nodeName": "there", "targetRef": {"uid": "b"}}]});
        let mut headless = slice.clone();
        headless["metadata"] = json!({"labels": {HEADLESS_LABEL: ""}});
        let is_remote_ready = |slice: &mut Value, local: &str| {
            follow(slice, &pod(local), false);
            slice["endpoints"][1]["conditions"]["ready"] != false
        };

        assert_eq!(["False", "True", "False"].map(|local| is_remote_ready(&mut slice, local)), [true, false, true]);
        assert!(is_remote_ready(&mut headless, "True"));
    }
}
