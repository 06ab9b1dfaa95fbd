//! The API objects of the workload.

use serde_json::{Value, json};

use super::status::App;
use crate::cluster::Host;

/// The collection of the workload's Pods.
pub const PODS: &str = "/api/v1/namespaces/default/pods";
/// The collection of the workload's Services.
pub const SERVICES: &str = "/api/v1/namespaces/default/services";
/// The name of `hello-http.wasm` in the cluster registry.
pub const HELLO_IMAGE: &str = "hello-http:v1";
/// The name of `probe.wasm` in the cluster registry.
pub const WRITER_IMAGE: &str = "probe:v1";
/// The port of all Pods and Services. With a single port, a stale endpoint reaches the wrong Pod instead of failing.
pub const PORT: u16 = 8080;
/// The DaemonSet's host port. Unlike a Pod IP, it is known without the API after a restart.
pub const HOST_PORT: u16 = 8099;
/// The `app` label of Pods that write without end.
pub const WRITER_LABEL: &str = "writer";

/// The host name of the cluster registry.
pub const REGISTRY: &str = "registry.coracle.internal";

/// Returns the collection and the manifest of the DaemonSet or Deployment, which has as many Pods as there are `nodes`.
pub fn controller(app: App, nodes: usize) -> (&'static str, Value) {
    let name = app.name();
    let mut controller = json!({
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}},
            "spec": {
                // Faults make nodes unreachable for arbitrarily long, which is a valid reason to evict other Pods.
                "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
                "containers": [{
                    "name": name,
                    "image": format!("{REGISTRY}/{HELLO_IMAGE}"),
                    "ports": [{"containerPort": PORT}],
                    "readinessProbe": {"httpGet": {"path": "/healthz", "port": PORT}},
                    "env": greeting_env(name),
                }],
            },
        }},
    });

    match app {
        App::Local => {
            controller["spec"]["template"]["spec"]["containers"][0]["ports"][0]["hostPort"] = HOST_PORT.into();
            ("/apis/apps/v1/namespaces/default/daemonsets", controller)
        }
        App::Web => {
            controller["spec"]["replicas"] = nodes.into();
            ("/apis/apps/v1/namespaces/default/deployments", controller)
        }
    }
}

/// Returns the environment in which [`HELLO_IMAGE`] responds with `NAME on NODE in pod POD`.
pub fn greeting_env(name: &str) -> Value {
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    json!([
        field("POD_NAME", "metadata.name"),
        field("NODE_NAME", "spec.nodeName"),
        {"name": "GREETING", "value": format!("{name} on $(NODE_NAME)")},
    ])
}

/// Returns the Service in front of `app`.
pub fn service(app: App) -> Value {
    let policy = match app {
        App::Local => "Local",
        App::Web => "Cluster",
    };
    json!({
        "metadata": {"name": app.name()},
        "spec": {"selector": {"app": app.name()}, "ports": [{"port": PORT}], "internalTrafficPolicy": policy},
    })
}

/// Returns a Pod that writes without end. `seed` selects the destination.
pub fn writer(name: &str, node: Host, seed: u64) -> Value {
    let commands: [&[&str]; 3] = [&["flood", "1000000000000"], &["fill", "write", "/data"], &["fill", "write", "/tmp"]];
    let arguments = commands[(seed % commands.len() as u64) as usize];
    json!({
        "metadata": {"name": name, "labels": {"app": WRITER_LABEL}},
        "spec": {
            "nodeName": node.to_string(),
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "data", "emptyDir": {}}],
            "containers": [{
                "name": "writer",
                "image": format!("{REGISTRY}/{WRITER_IMAGE}"),
                "args": arguments,
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
        },
    })
}
