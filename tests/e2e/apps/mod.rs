//! Applications as people write them: old ABIs, whole manifests, triggers, backing services, tracing and the CLI.

mod broker_readiness;
mod client_tls;
mod commands;
mod dead_letters;
mod manifests;
mod message_replicas;
mod middleware;
mod mqtt_sessions;
mod named_imports;
mod old_abis;
mod own_stores;
mod serial_sensor;
mod services;
mod spin_app;
mod sqlite;
mod tracing;
mod triggers;
mod variables;
mod web_behaviour;

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use crate::{
    cluster::Cluster,
    developer_loop::{cli, expect_exit},
};

/// Writes a Spin manifest with `body` to `parent/app`, and returns that directory.
fn spin_project(parent: &Path, body: &str) -> PathBuf {
    let dir = parent.join("app");
    fs::create_dir_all(&dir).expect("create directory");
    let manifest = format!("spin_manifest_version = 2\napplication.name = 'app'\n{body}");
    fs::write(dir.join("spin.toml"), manifest).expect("write manifest");
    dir
}

/// Pushes a project to the cluster's registry, and returns the image's reference.
fn push(cluster: &Cluster, project: &Path) -> String {
    expect_exit(0, cli(cluster, &["image", "push"]).arg(project).arg("default/app")).0.trim().to_owned()
}

/// Returns the manifest's tables for one HTTP component.
fn http_component(id: &str, route: &str, keys: &str) -> String {
    format!("[[trigger.http]]\nroute = '{route}'\ncomponent = '{id}'\n[component.{id}]\n{keys}\n")
}

/// Returns a Deployment in the host's network, where the test's servers listen. It mounts `dir` at `/host`.
pub fn deployment(name: &str, image: &str, dir: &Path, annotations: &Value, env: &[(&str, &str)]) -> Value {
    let env: Vec<_> = env.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    let mounts = json!([{"name": "host", "mountPath": "/host"}]);
    let pod = json!({
        "hostNetwork": true,
        "containers": [{"name": name, "image": image, "env": env, "volumeMounts": mounts}],
        "volumes": [{"name": "host", "hostPath": {"path": dir}}],
    });
    let template = json!({"metadata": {"labels": {"app": name}, "annotations": annotations}, "spec": pod});
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

/// Applies a Deployment and waits until all of its Pods are ready.
fn roll_out(cluster: &Cluster, deployment: &Value) {
    cluster.apply(&deployment.to_string());
    let name = deployment["metadata"]["name"].as_str().expect("a name");
    let output = cluster.try_kubectl(&["rollout", "status", "deployment", name, "--timeout=60s"]);
    assert!(output.status.success(), "{}", cluster.kubectl(&["describe", "pods"]));
}
