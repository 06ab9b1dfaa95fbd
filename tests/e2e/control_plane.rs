//! Scheduler and controller behaviour that depends on event order. Nodes are API objects only, with no kubelet.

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

/// Returns a Node with the given Pod capacity and `Ready` condition status.
fn node(name: &str, pods: u32, ready: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"allocatable": {"pods": pods.to_string()}, "conditions": [{"type": "Ready", "status": ready}]}})
}

/// Returns a Pod labelled `app=NAME`, with one container added to `spec`.
fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
}

fn set_status(cluster: &Cluster, object: &str, status: &Value) {
    let patch = json!({"status": status}).to_string();
    cluster.kubectl(&["patch", object, "--subresource=status", "--patch", &patch]);
}

/// Waits for an event-driven change. The timeout is below the 50 s node monitor grace period, which would also trigger
/// it.
fn wait_promptly(cluster: &Cluster, condition: &str, object: &str) {
    cluster.kubectl(&["wait", "--for", condition, object, "--timeout=30s"]);
}

#[test]
fn pod_affinity_is_retried_when_other_pods_change() {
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
    wait_promptly(&cluster, "condition=PodScheduled", "pod/web");
    create(&cluster, [pod("shy", json!({"affinity": {"podAntiAffinity": term("db")}}))]);
    cluster.wait_for("condition=PodScheduled=False", "pod/shy");
    cluster.kubectl(&["label", "pod", "db", "app-"]);
    wait_promptly(&cluster, "condition=PodScheduled", "pod/shy");
}

#[test]
fn pods_scheduled_together_bind_distinct_volumes() {
    let cluster = server();
    let names = ["one", "two", "three", "four"];
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disks"},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});

    let volume_and_claim = |name: &str| {
        let size = json!({"storage": "1Gi"});
        let modes = json!(["ReadWriteOnce"]);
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
    names.iter().for_each(|name| wait_promptly(&cluster, "condition=PodScheduled", &format!("pod/{name}")));
}

#[test]
fn new_leader_schedules_only_after_listing_all_pods() {
    let mut cluster = server();
    // The Pods span more than one list page, and the unschedulable one is on the first.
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
fn not_ready_node_is_tainted_once_another_node_recovers() {
    let cluster = server();
    let taint = |effect: &str| format!("jsonpath={{.spec.taints[?(@.effect==\"{effect}\")].key}}");
    create(&cluster, [node("comes-back", 9, "False"), node("stays-away", 9, "False")]);
    // The controller adds the beta OS label, which proves that it has reconciled the node while no node was ready.
    cluster.kubectl(&["label", "node", "stays-away", "kubernetes.io/os=linux"]);
    cluster.wait_for(r"jsonpath={.metadata.labels.beta\.kubernetes\.io/os}", "node/stays-away");
    assert_eq!(cluster.kubectl(&["get", "node/stays-away", "-o", &taint("NoExecute")]), "");
    set_status(&cluster, "node/comes-back", &json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    wait_promptly(&cluster, &taint("NoExecute"), "node/stays-away");
}

#[test]
fn pods_on_node_already_marked_unknown_become_not_ready() {
    let cluster = server();
    create(&cluster, [node("a", 9, "True"), pod("p", json!({"nodeName": "a"}))]);
    set_status(&cluster, "pod/p", &json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    set_status(
        &cluster,
        "node/a",
        &json!({"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}),
    );
    wait_promptly(&cluster, "condition=Ready=False", "pod/p");
}

#[test]
fn dependents_are_collected_when_crd_is_deleted_but_not_when_unserved() {
    let cluster = server();
    let create_crd = |plural: &str, kind: &str| {
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        create(
            &cluster,
            [json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
                "metadata": {"name": format!("{plural}.example.test")},
                "spec": {"group": "example.test", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
                    "versions": [version]}})],
        );
        cluster.wait_until_established(&format!("crd/{plural}.example.test"));
    };

    let create_with_dependent = |kind: &str, name: &str| {
        create(&cluster, [json!({"apiVersion": "example.test/v1", "kind": kind, "metadata": {"name": name}})]);
        let uid = cluster.field(&format!("{kind}/{name}"), ".metadata.uid");
        let owner = json!({"apiVersion": "example.test/v1", "kind": kind, "name": name, "uid": uid});
        let metadata = json!({"name": name, "ownerReferences": [owner]});
        create(&cluster, [json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})]);
    };

    // Proves that the garbage collector has processed this kind and all earlier CRD changes.
    let assert_collected = |kind: &str| {
        create_with_dependent(kind, "goes");
        cluster.kubectl(&["delete", kind, "goes", "--cascade=foreground", "--timeout=60s"]);
        cluster.wait_for("delete", "configmap/goes");
    };
    create_crd("things", "Thing");
    create_with_dependent("Thing", "stays");
    assert_collected("Thing");

    let unserved = json!([{"op": "replace", "path": "/spec/versions/0/served", "value": false}]).to_string();
    cluster.kubectl(&["patch", "crd/things.example.test", "--type=json", "--patch", &unserved]);
    create_crd("others", "Other");
    assert_collected("Other");
    cluster.kubectl(&["get", "configmap/stays"]);
    cluster.kubectl(&["delete", "crd/things.example.test", "--timeout=60s"]);
    cluster.wait_for("delete", "configmap/stays");
}

#[test]
fn recreated_node_gets_the_cidr_of_its_remaining_pods() {
    let cluster = server();
    let register_node = |name: &str| {
        create(&cluster, [node(name, 9, "True")]);
        cluster.wait_for("jsonpath={.spec.podCIDR}", &format!("node/{name}"));
        cluster.field(&format!("node/{name}"), ".spec.podCIDR")
    };
    let [_, cidr] = ["a", "b"].map(register_node);
    create(&cluster, [pod("p", json!({"nodeName": "b"}))]);

    let address = cidr.replace(".0/18", ".7");
    set_status(&cluster, "pod/p", &json!({"podIP": address, "podIPs": [{"ip": address}]}));
    cluster.kubectl(&["delete", "nodes", "a", "b"]);
    assert_eq!(register_node("b"), cidr);
}

#[test]
fn foreground_pod_deletion_does_not_deadlock_with_ephemeral_pvc() {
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
fn pdb_is_recomputed_when_its_pods_are_adopted() {
    let cluster = server();
    let labels = json!({"app": "web"});
    let spec = pod("web", json!({"nodeName": "a"}))["spec"].take();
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
    wait_promptly(&cluster, "jsonpath={.status.disruptionsAllowed}=1", "pdb/web");
}

fn role(namespace: &str, name: &str) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"namespace": namespace, "name": name}})
}

#[test]
fn namespace_deletion_covers_several_pages_and_any_name() {
    let cluster = server();
    cluster.kubectl(&["create", "namespace", "full"]);
    let names = (0..510).map(|number| number.to_string()).chain(["a?b#c d".to_owned()]);
    create(&cluster, names.map(|name| role("full", &name)));

    cluster.kubectl(&["delete", "namespace", "full", "--wait=false"]);
    cluster.wait_for("delete", "namespace/full");
    assert_eq!(cluster.kubectl(&["get", "roles", "--namespace=full", "--output=name"]), "");
}

#[test]
fn garbage_collector_deletes_a_dependent_whose_name_needs_escaping() {
    let cluster = server();
    cluster.kubectl(&["create", "configmap", "owner"]);
    let mut dependent = role("default", "a?b#c d");
    let uid = cluster.field("configmap/owner", ".metadata.uid");
    dependent["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}]);
    create(&cluster, [dependent]);

    cluster.kubectl(&["delete", "configmap", "owner"]);
    cluster.poll(|| {
        Some(cluster.kubectl(&["get", "roles", "--output=name"])).filter(|roles| !roles.is_empty()).map_or(Ok(()), Err)
    });
}
