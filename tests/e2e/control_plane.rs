//! Scheduler and controllers, where it matters in which order they hear of things. Nodes are objects here, without a kubelet.

use serde_json::{Value, json};

use crate::cluster::Cluster;

fn server() -> Cluster {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    cluster
}

fn create(cluster: &Cluster, objects: impl IntoIterator<Item = Value>) {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(objects)});
    cluster.kubectl_with(&["create", "--validate=false", "-f", "-"], &list.to_string());
}

/// A node with room for so many pods, whose condition `Ready` has that status.
fn node(name: &str, pods: u32, ready: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"allocatable": {"pods": pods.to_string()}, "conditions": [{"type": "Ready", "status": ready}]}})
}

/// A pod with its name as label `app`, and with `spec` besides its container.
fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
}

fn set_status(cluster: &Cluster, object: &str, status: &Value) {
    let patch = json!({"status": status}).to_string();
    cluster.kubectl(&["patch", object, "--subresource=status", "--patch", &patch]);
}

/// Waits for something that comes at once, and that the look at a silent node after fifty seconds would bring too.
fn soon(cluster: &Cluster, condition: &str, object: &str) {
    cluster.kubectl(&["wait", "--for", condition, object, "--timeout=30s"]);
}

#[test]
fn a_pod_that_waits_for_others_is_tried_again_when_they_come_or_change() {
    let cluster = server();
    let term = |app: &str| {
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": app}}}]})
    };
    create(&cluster, [node("a", 9, "True"), pod("first", json!({}))]);
    cluster.wait_for("condition=PodScheduled", "pod/first");
    create(&cluster, [pod("web", json!({"affinity": {"podAffinity": term("db")}}))]);
    cluster.wait_for("condition=PodScheduled=False", "pod/web");
    create(&cluster, [pod("db", json!({}))]);
    soon(&cluster, "condition=PodScheduled", "pod/web");
    create(&cluster, [pod("shy", json!({"affinity": {"podAntiAffinity": term("db")}}))]);
    cluster.wait_for("condition=PodScheduled=False", "pod/shy");
    cluster.kubectl(&["label", "pod", "db", "app-"]);
    soon(&cluster, "condition=PodScheduled", "pod/shy");
}

#[test]
fn pods_that_are_decided_at_once_get_a_volume_each() {
    let cluster = server();
    let names = ["one", "two", "three", "four"];
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disks"},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    let volume_and_claim = |name: &str| {
        let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
        [
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
                "spec": {"storageClassName": "disks", "accessModes": modes, "capacity": size, "hostPath": {"path": "/disk"}}}),
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
                "spec": {"storageClassName": "disks", "accessModes": modes, "resources": {"requests": size}}}),
        ]
    };
    create(&cluster, [class].into_iter().chain(names.into_iter().flat_map(volume_and_claim)));
    let user = |name| pod(name, json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]}));
    create(&cluster, names.map(user));
    cluster.wait_for("condition=PodScheduled=False", "pod/four");
    create(&cluster, [node("a", 9, "True")]);
    names.iter().for_each(|name| soon(&cluster, "condition=PodScheduled", &format!("pod/{name}")));
}

#[test]
fn a_new_leader_places_nothing_before_it_knows_all_pods() {
    let mut cluster = server();
    // More than a page of a list, and the one that does not fit is on the first.
    let full = (0..510).map(|number| pod(&format!("placed-{number}"), json!({"nodeName": "a"})));
    create(&cluster, [node("a", 510, "True")].into_iter().chain(full));
    for late in ["late-1", "late-2", "late-3"] {
        create(&cluster, [pod(late, json!({}))]);
        cluster.wait_for("condition=PodScheduled=False", &format!("pod/{late}"));
        assert_eq!(cluster.field("pod/late-1", ".spec.nodeName"), "", "the node is full");
        cluster.kill();
        cluster.start();
    }
}

#[test]
fn pods_are_driven_off_a_node_that_stays_away_when_the_others_come_back() {
    let cluster = server();
    let taint = |effect: &str| format!("jsonpath={{.spec.taints[?(@.effect==\"{effect}\")].key}}");
    create(&cluster, [node("comes-back", 9, "False"), node("stays-away", 9, "False")]);
    // By its older name for this the controller shows that it has seen the node, at a time when none was ready.
    cluster.kubectl(&["label", "node", "stays-away", "kubernetes.io/os=linux"]);
    cluster.wait_for(r"jsonpath={.metadata.labels.beta\.kubernetes\.io/os}", "node/stays-away");
    assert_eq!(cluster.kubectl(&["get", "node/stays-away", "-o", &taint("NoExecute")]), "");
    set_status(&cluster, "node/comes-back", &json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    soon(&cluster, &taint("NoExecute"), "node/stays-away");
}

#[test]
fn pods_of_a_silent_node_that_the_last_leader_did_not_get_to_are_not_ready() {
    let cluster = server();
    create(&cluster, [node("a", 9, "True"), pod("p", json!({"nodeName": "a"}))]);
    set_status(&cluster, "pod/p", &json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    set_status(
        &cluster,
        "node/a",
        &json!({"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}),
    );
    soon(&cluster, "condition=Ready=False", "pod/p");
}

#[test]
fn what_objects_own_goes_with_their_definition_and_not_because_they_are_not_served() {
    let cluster = server();
    let define = |plural: &str, kind: &str| {
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        create(
            &cluster,
            [json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
                "metadata": {"name": format!("{plural}.example.test")},
                "spec": {"group": "example.test", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
                    "versions": [version]}})],
        );
        cluster.wait_for("condition=Established", &format!("crd/{plural}.example.test"));
    };
    let owner_of = |kind: &str, name: &str| {
        create(&cluster, [json!({"apiVersion": "example.test/v1", "kind": kind, "metadata": {"name": name}})]);
        let uid = cluster.field(&format!("{kind}/{name}"), ".metadata.uid");
        let owner = json!({"apiVersion": "example.test/v1", "kind": kind, "name": name, "uid": uid});
        let metadata = json!({"name": name, "ownerReferences": [owner]});
        create(&cluster, [json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})]);
    };
    // Shows that the collector has heard of the kind, and of all before it.
    let collects = |kind: &str| {
        owner_of(kind, "goes");
        cluster.kubectl(&["delete", kind, "goes", "--cascade=foreground", "--timeout=60s"]);
        cluster.wait_for("delete", "configmap/goes");
    };
    define("things", "Thing");
    owner_of("Thing", "stays");
    collects("Thing");
    let unserved = json!([{"op": "replace", "path": "/spec/versions/0/served", "value": false}]).to_string();
    cluster.kubectl(&["patch", "crd/things.example.test", "--type=json", "--patch", &unserved]);
    define("others", "Other");
    collects("Other");
    cluster.kubectl(&["get", "configmap/stays"]);
    cluster.kubectl(&["delete", "crd/things.example.test", "--timeout=60s"]);
    cluster.wait_for("delete", "configmap/stays");
}

#[test]
fn a_node_that_was_deleted_under_its_pods_gets_their_range_again() {
    let cluster = server();
    let range_of = |name: &str| {
        create(&cluster, [node(name, 9, "True")]);
        cluster.wait_for("jsonpath={.spec.podCIDR}", &format!("node/{name}"));
        cluster.field(&format!("node/{name}"), ".spec.podCIDR")
    };
    let [_, range] = ["a", "b"].map(range_of);
    create(&cluster, [pod("p", json!({"nodeName": "b"}))]);
    let address = range.replace(".0/18", ".7");
    set_status(&cluster, "pod/p", &json!({"podIP": address, "podIPs": [{"ip": address}]}));
    cluster.kubectl(&["delete", "nodes", "a", "b"]);
    assert_eq!(range_of("b"), range);
}

#[test]
fn a_pod_that_is_deleted_in_the_foreground_and_its_own_claim_do_not_wait_for_each_other() {
    let cluster = server();
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volume = json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}});
    create(&cluster, [node("a", 9, "True"), pod("p", json!({"nodeName": "a", "volumes": [volume]}))]);
    cluster.wait_for("create", "pvc/p-v");
    set_status(&cluster, "pod/p", &json!({"phase": "Succeeded"}));
    cluster.kubectl(&["delete", "pod", "p", "--cascade=foreground", "--timeout=30s"]);
    cluster.wait_for("delete", "pvc/p-v");
}

#[test]
fn a_budget_is_counted_anew_when_its_pods_are_adopted() {
    let cluster = server();
    let (labels, spec) = (json!({"app": "web"}), pod("web", json!({"nodeName": "a"}))["spec"].take());
    let selector = json!({"matchLabels": labels});
    create(&cluster, [node("a", 9, "True"), pod("web", spec.clone())]);
    set_status(&cluster, "pod/web", &json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}));
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"},
        "spec": {"selector": selector, "maxUnavailable": 1}});
    create(&cluster, [budget]);
    cluster.wait_for("jsonpath={.status.currentHealthy}=1", "pdb/web");
    let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "web"},
        "spec": {"selector": selector, "template": {"metadata": {"labels": labels}, "spec": spec}}});
    create(&cluster, [set]);
    soon(&cluster, "jsonpath={.status.disruptionsAllowed}=1", "pdb/web");
}
