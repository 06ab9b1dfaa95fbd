//! The retention policy of the offline cache: which fields are stored, and for how long.
//!
//! Every change to a stored field causes a disk write. Fields that change often and that a starting node determines
//! again are therefore dropped.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, value::RawValue};

use super::request::{POLICY_PEERS, VIRTUAL_HOSTS};

/// Pod conditions that the kubelet determines itself.
const KUBELET_CONDITIONS: [&str; 7] = [
    "Ready",
    "ContainersReady",
    "Initialized",
    "PodReadyToStartContainers",
    "PodScheduled",
    "coracle.dev/BrokersConnected",
    "coracle.dev/RequestsFailing",
];

/// The fields of a Pod's spec that refer to an object in its namespace: the field, the field within it that holds the
/// name, and the resource.
const REFERENCES: [(&str, &str, &str); 10] = [
    ("configMap", "name", "configmaps"),
    ("configMapKeyRef", "name", "configmaps"),
    ("configMapRef", "name", "configmaps"),
    ("imagePullSecrets", "name", "secrets"),
    ("nodePublishSecretRef", "name", "secrets"),
    ("persistentVolumeClaim", "claimName", "persistentvolumeclaims"),
    ("secret", "name", "secrets"),
    ("secret", "secretName", "secrets"),
    ("secretKeyRef", "name", "secrets"),
    ("secretRef", "name", "secrets"),
];

/// Decodes an object without its `managedFields`, which are half of a Pod and are never stored.
pub fn decode(object: &str) -> serde_json::Result<Value> {
    let mut decoded = Map::new();
    for (name, field) in serde_json::from_str::<BTreeMap<String, &RawValue>>(object)? {
        let value = if name == "metadata" { decode_metadata(field)? } else { serde_json::from_str(field.get())? };
        decoded.insert(name, value);
    }
    Ok(Value::Object(decoded))
}

fn decode_metadata(metadata: &RawValue) -> serde_json::Result<Value> {
    let mut decoded = Map::new();
    for (name, field) in serde_json::from_str::<BTreeMap<String, &RawValue>>(metadata.get())? {
        if name != "managedFields" {
            decoded.insert(name, serde_json::from_str(field.get())?);
        }
    }
    Ok(Value::Object(decoded))
}

/// Strips `object`, cached under `key`, to the fields that a starting node needs.
pub fn strip(key: &str, object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    // List items lack these fields, and watch events have them.
    remove_fields(fields, &["kind", "apiVersion"]);
    let mut metadata = fields.get_mut("metadata").and_then(Value::as_object_mut);
    if let Some(metadata) = &mut metadata {
        remove_fields(metadata, &["resourceVersion"]);
    }

    match (resource(key), fields.get_mut("status").and_then(Value::as_object_mut)) {
        ("nodes", Some(status)) => {
            remove_fields(status, &["conditions", "images", "nodeInfo", "volumesInUse", "volumesAttached"])
        }
        ("pods", Some(status)) => strip_pod_status(status),
        ("peers", _) => strip_peer(fields),
        ("endpointslices", _) => strip_endpoints(fields),
        _ => {}
    }
}

fn remove_fields(fields: &mut Map<String, Value>, names: &[&str]) {
    names.iter().for_each(|name| drop(fields.remove(*name)));
}

/// Retains the phase, IPs, allocated resources and the conditions of other writers.
fn strip_pod_status(status: &mut Map<String, Value>) {
    for statuses in ["containerStatuses", "initContainerStatuses"] {
        for container in status.get_mut(statuses).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(fields) = container.as_object_mut() {
                fields.retain(|name, _| name == "name" || name == "resources");
            }
        }
    }
    remove_fields(status, &["ephemeralContainerStatuses", "observedGeneration"]);
    if let Some(conditions) = status.get_mut("conditions").and_then(Value::as_array_mut) {
        conditions.retain(|condition| !KUBELET_CONDITIONS.iter().any(|own| condition["type"] == *own));
    }
}

/// Retains the fields that NetworkPolicy reads. Other nodes' Pod specs, which may hold credentials, stay off the disk.
fn strip_peer(pod: &mut Map<String, Value>) {
    let retain = |object: Option<&mut Value>, names: &[&str]| {
        if let Some(fields) = object.and_then(Value::as_object_mut) {
            fields.retain(|name, _| names.contains(&name.as_str()));
        }
    };

    retain(pod.get_mut("metadata"), &["namespace", "name", "labels", "creationTimestamp", "deletionTimestamp"]);
    retain(pod.get_mut("status"), &["phase", "podIPs"]);
    retain(pod.get_mut("spec"), &["nodeName", "hostNetwork", "containers", "initContainers"]);
    let lists = pod.get_mut("spec").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut);
    for container in lists.filter_map(Value::as_array_mut).flatten() {
        retain(Some(container), &["name", "ports", "restartPolicy"]);
    }
}

/// Retains the addresses but not their conditions, which change often and would be stale after a restart.
fn strip_endpoints(slice: &mut Map<String, Value>) {
    if let Some(metadata) = slice.get_mut("metadata").and_then(Value::as_object_mut) {
        remove_fields(metadata, &["generation", "annotations"]);
    }
    for endpoint in slice.get_mut("endpoints").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(fields) = endpoint.as_object_mut() {
            remove_fields(fields, &["conditions"]);
        }
    }
}

/// Like [`dependencies_of`], for an encoded object. Decodes only the resources that can have dependencies.
pub fn dependencies(key: &str, object: &str) -> Box<[String]> {
    match resource(key) {
        "pods" | "persistentvolumeclaims" | "persistentvolumes" | "networkpolicies" => {
            dependencies_of(key, &serde_json::from_str::<Value>(object).unwrap_or_default())
        }
        _ => Box::default(),
    }
}

/// The keys that stay cached for as long as `object` does.
pub fn dependencies_of(key: &str, object: &Value) -> Box<[String]> {
    let spec = &object["spec"];
    match resource(key) {
        "pods" => pod_dependencies(object).into_iter().collect(),
        "persistentvolumeclaims" => [format!("persistentvolumes//{}", string(&spec["volumeName"]))].into(),
        "persistentvolumes" => {
            let secrets = ["nodeStageSecretRef", "nodePublishSecretRef"].map(|field| &spec["csi"][field]);
            let key = |secret: &Value| {
                Some(format!("secrets/{}/{}", secret["namespace"].as_str()?, secret["name"].as_str()?))
            };
            secrets.into_iter().filter_map(key).collect()
        }
        "networkpolicies" if object.is_object() => [POLICY_PEERS.to_owned(), "namespaces//".to_owned()].into(),
        _ => Box::default(),
    }
}

fn pod_dependencies(pod: &Value) -> BTreeSet<String> {
    let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| string(&pod["metadata"][field]));
    let spec = &pod["spec"];

    let mut keys = BTreeSet::from([format!("tokens/{namespace}/{uid}")]);
    keys.extend(spec["runtimeClassName"].as_str().map(|class| format!("runtimeclasses//{class}")));
    for volume in spec["volumes"].as_array().into_iter().flatten().filter(|volume| volume["ephemeral"].is_object()) {
        keys.insert(format!("persistentvolumeclaims/{namespace}/{name}-{}", string(&volume["name"])));
    }
    add_references("spec", spec, namespace, &mut keys);
    keys
}

/// Adds the keys of all [`REFERENCES`] in `value`, which is the content of `field` or one of its items.
fn add_references(field: &str, value: &Value, namespace: &str, keys: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| add_references(field, item, namespace, keys)),
        Value::Object(fields) => {
            for (_, name_field, resource) in REFERENCES.into_iter().filter(|reference| reference.0 == field) {
                // Without a name, the key would be that of a list.
                let name = value[name_field].as_str().filter(|name| !name.is_empty());
                keys.extend(name.map(|name| format!("{resource}/{namespace}/{name}")));
            }
            fields.iter().for_each(|(field, value)| add_references(field, value, namespace, keys));
        }
        _ => {}
    }
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether the key is cached only while a Pod or a NetworkPolicy depends on it.
pub fn is_pod_dependency(key: &str) -> bool {
    key != VIRTUAL_HOSTS
        && !matches!(
            resource(key),
            "pods" | "nodes" | "services" | "servicecidrs" | "endpointslices" | "networkpolicies"
        )
}

/// Whether old values must be erased from the disk.
pub fn is_secret(key: &str) -> bool {
    resource(key) == "secrets"
}

/// Whether the objects are encrypted on disk.
pub fn is_confidential(key: &str) -> bool {
    matches!(resource(key), "secrets" | "tokens")
}

/// Whether an update can wait for the next write. Tokens are renewed too often to trigger one.
pub fn can_wait(key: &str) -> bool {
    resource(key) == "tokens"
}

fn resource(key: &str) -> &str {
    key.split('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use kubelet_base::objects::References;
    use serde_json::json;

    use super::*;

    #[test]
    fn volatile_fields_are_stripped() {
        let stripped = |key: &str, mut object: Value| {
            strip(key, &mut object);
            object
        };

        let pod = |version: &str, ready: &str, phase: &str| {
            stripped(
                "pods//n",
                json!({"metadata": {"name": "p", "resourceVersion": version}, "spec": {}, "status": {"phase": phase,
                    "conditions": [{"type": "Ready", "status": ready}, {"type": "example.com/gate", "status": "True"}],
                    "containerStatuses": [{"name": "c", "ready": ready == "True", "restartCount": version}]}}),
            )
        };
        assert_eq!(pod("1", "True", "Running"), pod("2", "False", "Running"));
        assert_ne!(pod("1", "True", "Running"), pod("1", "True", "Succeeded"));
        assert_eq!(pod("1", "True", "Running")["status"]["conditions"][0]["type"], "example.com/gate");

        let slice = |time: &str, address: &str| {
            stripped(
                "endpointslices//",
                json!({"metadata": {"name": "s", "annotations": {"endpoints.kubernetes.io/last-change-trigger-time": time}},
                    "endpoints": [{"addresses": [address], "conditions": {"ready": time == "1"}}]}),
            )
        };
        assert_eq!(slice("1", "a"), slice("2", "a"));
        assert_ne!(slice("1", "a"), slice("1", "b"));

        let node = |beat: &str| stripped("nodes//n", json!({"status": {"conditions": [{"lastHeartbeatTime": beat}]}}));
        assert_eq!(node("1"), node("2"));
    }

    #[test]
    fn peer_keeps_only_the_fields_that_network_policy_reads() {
        let ports = json!([{"name": "http", "containerPort": 80}]);
        let mut pod = json!({"metadata": {"name": "p", "labels": {"a": "b"}, "annotations": {"c": "d"}},
            "spec": {"nodeName": "n", "volumes": [], "containers": [{"name": "c", "ports": ports, "env": [{"name": "KEY"}]}]},
            "status": {"phase": "Running", "podIPs": [{"ip": "10.32.0.2"}], "conditions": []}});

        strip(POLICY_PEERS, &mut pod);

        let expected = json!({"metadata": {"name": "p", "labels": {"a": "b"}},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": ports}]},
            "status": {"phase": "Running", "podIPs": [{"ip": "10.32.0.2"}]}});
        assert_eq!(pod, expected);
    }

    #[test]
    fn peers_are_cached_only_while_a_network_policy_exists() {
        assert!(is_pod_dependency(POLICY_PEERS) && !is_pod_dependency("networkpolicies//"));
        assert_eq!(*dependencies("networkpolicies//", r#"{"spec":{}}"#), [POLICY_PEERS, "namespaces//"]);
        assert_eq!(*dependencies("networkpolicies//", "true"), [""; 0], "the marker of an empty list");
    }

    #[test]
    fn pod_depends_on_its_volumes_env_sources_and_token() {
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"}, "spec": {"runtimeClassName": "wasm",
            "containers": [{"name": "c", "envFrom": [{"configMapRef": {"name": "map"}}]}],
            "volumes": [{"name": "s", "secret": {"secretName": "key"}}, {"name": "e", "ephemeral": {}},
                {"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]}});
        let mut found = dependencies("pods//n", &pod.to_string());
        found.sort_unstable();

        let expected = [
            "configmaps/n/map",
            "persistentvolumeclaims/n/data",
            "persistentvolumeclaims/n/p-e",
            "runtimeclasses//wasm",
            "secrets/n/key",
            "tokens/n/u",
        ];
        assert_eq!(*found, expected);

        let claim = json!({"metadata": {"namespace": "n"}, "spec": {"volumeName": "v"}});
        assert_eq!(*dependencies("persistentvolumeclaims/n/data", &claim.to_string()), ["persistentvolumes//v"]);
    }

    #[test]
    fn pod_depends_on_every_object_that_the_kubelet_reads() {
        let container = |id: u8| {
            json!([{"name": "c",
                "envFrom": [{"configMapRef": {"name": format!("a{id}")}}, {"secretRef": {"name": format!("b{id}")}}],
                "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": format!("c{id}"), "key": "k"}}},
                    {"name": "B", "valueFrom": {"secretKeyRef": {"name": format!("d{id}"), "key": "k"}}}]}])
        };
        let sources = json!([{"configMap": {"name": "e"}}, {"secret": {"name": "f"}}]);
        let volumes = json!([{"name": "v", "projected": {"sources": sources}},
            {"name": "w", "configMap": {"name": "g"}}, {"name": "x", "secret": {"secretName": "h"}},
            {"name": "y", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "i"}}}]);
        let pod = json!({"metadata": {"namespace": "n", "uid": "u"}, "spec": {
            "containers": container(1), "initContainers": container(2), "ephemeralContainers": container(3),
            "imagePullSecrets": [{"name": "j"}, {"name": ""}], "nodeSelector": {"secret": "k"}, "volumes": volumes}});

        let References { config_maps, secrets } = References::of(&serde_json::from_value(pod.clone()).expect("a Pod"));
        let mut expected: Vec<String> = config_maps.iter().map(|name| format!("configmaps/n/{name}")).collect();
        expected.extend(secrets.iter().map(|name| format!("secrets/n/{name}")));
        expected.push("tokens/n/u".to_owned());
        assert_eq!(expected.len(), 19);
        assert_eq!(dependencies_of("pods//n", &pod).into_vec(), expected);
    }

    #[test]
    fn only_the_objects_own_managed_fields_are_not_decoded() {
        let kept = json!({"metadata": {"name": "p", "labels": {"managedFields": "a"}}, "data": {"managedFields": "b"}});
        let mut object = kept.clone();
        object["metadata"]["managedFields"] = json!([{"manager": "m"}]);

        assert_eq!(decode(&object.to_string()).expect("an object"), kept);
    }
}
