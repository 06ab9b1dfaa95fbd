//! Manifests on which real tools depend on Kubernetes' exact behaviour.

use serde_json::{Value, json};

use crate::cluster::Cluster;

fn dry_run(cluster: &Cluster, object: &Value) -> Value {
    let created = cluster.kubectl_with(&["create", "-f", "-", "--dry-run=server", "-o", "json"], &object.to_string());
    serde_json::from_str(&created).expect("valid JSON")
}

#[test]
fn templates_get_only_the_defaults_that_kubernetes_sets() {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    let container =
        json!({"name": "a", "image": "example.test/a:v1", "lifecycle": {}, "ports": [{"containerPort": 9100}]});
    let pod_spec = json!({"hostNetwork": true, "containers": [container]});
    let stateful_set = |strategy: Value| {
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod_spec});
        let spec = json!({"updateStrategy": strategy, "selector": {"matchLabels": {"a": "b"}}, "template": template});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "s"}, "spec": spec});
        dry_run(&cluster, &set)["spec"].take()
    };

    let spec = stateful_set(json!({"type": "RollingUpdate"}));
    let container = &spec["template"]["spec"]["containers"][0];
    assert_eq!(spec["updateStrategy"], json!({"type": "RollingUpdate"}));
    assert_eq!(container["ports"], json!([{"containerPort": 9100, "protocol": "TCP"}]));
    assert_eq!(container["lifecycle"], json!({}));
    for strategy in [json!({}), json!({"type": "RollingUpdate", "rollingUpdate": {}})] {
        assert_eq!(stateful_set(strategy)["updateStrategy"]["rollingUpdate"]["partition"], 0);
    }

    let pod =
        dry_run(&cluster, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": pod_spec}));
    assert_eq!(pod["spec"]["containers"][0]["ports"][0]["hostPort"], 9100);
}

#[test]
fn core_event_can_be_named_after_any_object() {
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": "system:My_Role.17a"},
        "involvedObject": {"kind": "ClusterRole", "name": "system:My_Role"},
    });
    assert_eq!(dry_run(&Cluster::server(), &event)["metadata"]["name"], "system:My_Role.17a");
}

#[test]
fn cron_job_that_never_fires_gets_a_warning_event() {
    let cluster = Cluster::server();
    cluster.kubectl(&["create", "cronjob", "never", "--image=example.test/a:v1", "--schedule=59 23 31 2 *"]);
    cluster.wait_for_events(&["never InvalidSchedule: invalid schedule: 59 23 31 2 *"]);
}

#[test]
fn discovery_orders_custom_groups_by_name_and_versions_by_priority() {
    let cluster = Cluster::server();
    for (plural, kind, group, version) in [
        ("things", "Thing", "a.test", "v1"),
        ("things", "Thing", "z.test", "v1"),
        ("apples", "Apple", "z.test", "v1beta1"),
    ] {
        let name = format!("{plural}.{group}");
        let version = json!({"name": version, "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
            "spec": {"group": group, "scope": "Cluster", "names": {"plural": plural, "kind": kind}, "versions": [version]},
        });
        cluster.apply(&crd.to_string());
        cluster.wait_until_established(&format!("crd/{name}"));
    }

    let discovery: Value = serde_json::from_str(&cluster.kubectl(&["get", "--raw", "/apis"])).expect("valid JSON");
    let groups = discovery["groups"].as_array().expect("a list of groups");
    let preferred = groups.iter().filter_map(|group| group["preferredVersion"]["groupVersion"].as_str());
    assert_eq!(preferred.filter(|version| version.contains(".test/")).collect::<Vec<_>>(), ["a.test/v1", "z.test/v1"]);
}
