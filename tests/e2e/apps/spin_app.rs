//! The `SpinApp` resource.

use std::path::Path;

use serde_json::json;

use super::{cli, deployment, http_component, push, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::expect_exit,
};

#[test]
fn spin_app_is_served_scaled_and_collected() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let source = guest("spin-notes.wasm");
    let keys = format!(
        "source = '{}'\nkey_value_stores = ['default']\nvariables.placeholder = '{{{{ text }}}}'",
        source.display()
    );
    let body = format!("variables.text.required = true\n{}", http_component("notes", "/notes/:title", &keys));
    let image = push(&cluster, &spin_project(dir.path(), &body));

    let store = json!({"name": "default", "type": "spin", "options": [{"name": "path", "value": "../data/notes.db"}]});
    let mut app = json!({"apiVersion": "core.spinkube.dev/v1alpha1", "kind": "SpinApp", "metadata": {"name": "notes"}, "spec": {
        "image": image,
        "executor": "containerd-shim-spin",
        "replicas": 1,
        "variables": [{"name": "text", "value": "nothing"}],
        "runtimeConfig": {"keyValueStores": [store]},
        "volumes": [{"name": "data", "hostPath": {"path": dir.path()}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "checks": {"readiness": {"httpGet": {"path": "/.well-known/spin/health"}, "initialDelaySeconds": 1, "periodSeconds": 1}},
    }});
    for replicas in [1, 2] {
        app["spec"]["replicas"] = replicas.into();
        cluster.apply(&app.to_string());
        cluster.wait_for(&format!("jsonpath={{.status.readyReplicas}}={replicas}"), "spinapp/notes");
    }

    let note = "/api/v1/namespaces/default/services/notes:80/proxy/notes/a";
    cluster.kubectl_with(&["replace", "--raw", note, "-f", "-"], "milk");
    assert_eq!(cluster.kubectl(&["get", "--raw", note]), "milk");
    assert!(dir.path().join("notes.db.coracle").exists());
    let (_, stderr) = expect_exit(1, &mut cli(&cluster, &["scale", "notes", "3"]));
    assert!(stderr.contains("notes is controlled by SpinApp notes"), "{stderr}");

    cluster.kubectl(&["scale", "spinapp/notes", "--replicas", "3"]);
    cluster.wait_for("jsonpath={.status.readyReplicas}=3", "spinapp/notes");
    let scale = cluster.get(&["spinapp/notes", "--subresource", "scale"]);
    let selector = scale["status"]["selector"].as_str().expect("a selector");
    assert_eq!(scale["status"]["replicas"], 3);
    assert_eq!(cluster.kubectl(&["get", "pods", "-l", selector, "-o", "name"]).lines().count(), 3);

    cluster.kubectl(&["delete", "spinapp", "notes"]);
    cluster.wait_for("delete", "deployment/notes");
    cluster.wait_for("delete", "service/notes");
}

#[test]
fn crd_without_the_scale_subresource_gets_it_at_the_next_start() {
    const CRD: &str = "crd/spinapps.core.spinkube.dev";
    let mut cluster = Cluster::server();
    cluster.wait_for("create", CRD);
    let removal = r#"[{"op": "remove", "path": "/spec/versions/0/subresources/scale"}]"#;
    cluster.kubectl(&["patch", CRD, "--type=json", "-p", removal]);

    cluster.stop();
    cluster.start();

    cluster.wait_for("jsonpath={.spec.versions[0].subresources.scale.specReplicasPath}=.spec.replicas", CRD);
}

#[test]
fn controller_stands_aside_while_spin_operator_is_installed() {
    let cluster = Cluster::up();
    let app = |name: &str| {
        let spec = json!({"image": "shop:v1", "executor": "containerd-shim-spin", "replicas": 1});
        json!({"apiVersion": "core.spinkube.dev/v1alpha1", "kind": "SpinApp", "metadata": {"name": name}, "spec": spec})
    };
    cluster.wait_for("create", "crd/spinapps.core.spinkube.dev");
    cluster.wait_until_established("crd/spinapps.core.spinkube.dev");
    // A Deployment's status shows that the controllers have seen it, and everything before it.
    let create_deployment = |name: &str, label: &str| {
        let mut object = deployment(name, "unused:v1", Path::new("/"), &json!({}), &[]);
        object["metadata"]["labels"] = json!({"app.kubernetes.io/name": label});
        object["spec"]["replicas"] = 0.into();
        cluster.apply(&object.to_string());
        cluster.wait_for("condition=Available", &format!("deployment/{name}"));
    };

    create_deployment("operator", "spin-operator");
    cluster.apply(&app("shop").to_string());
    create_deployment("later", "other");
    assert_eq!(cluster.kubectl(&["get", "deployment/shop", "service/shop", "--ignore-not-found"]), "");

    cluster.kubectl(&["delete", "deployment", "operator"]);
    cluster.wait_for("create", "deployment/shop");
}
