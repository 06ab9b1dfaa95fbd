//! The readiness of a Spin application that has an HTTP and an MQTT trigger.

use std::path::Path;

use serde_json::json;
use test_support::{MqttBroker, require_root};

use super::{deployment, http_component, push, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::enter_own_lan,
    ports::free_port,
};

const BROKERS_CONNECTED: &str = "coracle.dev/BrokersConnected";

/// Deploys the application with a Service, and returns its Pod as `pod/NAME`.
fn deploy(cluster: &Cluster, dir: &Path, broker_url: &str) -> String {
    let page = http_component("page", "/...", &format!("source = '{}'", guest("hello-http.wasm").display()));
    let handler = format!(
        "[[trigger.mqtt]]\naddress = '{broker_url}'\ntopic = 'in'\ncomponent = {{ source = '{}' }}\n",
        guest("probe-events.wasm").display()
    );
    let image = push(cluster, &spin_project(dir, &format!("{page}{handler}")));

    let port = free_port();
    let mut app = deployment("app", &image, dir, &json!({}), &[]);
    app["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": port}]);
    cluster.apply(&app.to_string());
    cluster.kubectl(&["expose", "deployment/app", "--port=80", &format!("--target-port={port}")]);

    cluster.poll(|| {
        let pods = cluster.kubectl(&["get", "pods", "--selector=app=app", "--output=name"]);
        pods.lines().next().map(str::to_owned).ok_or_else(|| "no Pod".to_owned())
    })
}

/// Waits for the status of the broker condition, and returns its reason and the status of `Ready`.
fn wait_for_brokers(cluster: &Cluster, pod: &str, status: &str) -> [String; 2] {
    cluster.wait_for(&format!("condition={BROKERS_CONNECTED}={status}"), pod);
    [(BROKERS_CONNECTED, "reason"), ("Ready", "status")]
        .map(|(kind, field)| cluster.field(pod, &format!(".status.conditions[?(@.type==\"{kind}\")].{field}")))
}

/// The proxy uses only ready endpoints.
fn wait_for_page(cluster: &Cluster) {
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["get", "--raw", "/api/v1/namespaces/default/services/app:80/proxy/"]);
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    });
}

#[test]
fn page_is_served_while_the_broker_is_down() {
    require_root!();
    // The Pod is in the host's network, and 127.0.0.1 cannot be an endpoint.
    let cluster = Cluster::up_with(&["--node-ip", enter_own_lan()]);
    let dir = tempfile::tempdir().expect("create directory");
    let mut broker = MqttBroker::start();

    broker.stop();
    let pod = deploy(&cluster, dir.path(), &broker.url());
    assert_eq!(wait_for_brokers(&cluster, &pod, "False"), ["BrokerUnavailable", "True"]);
    cluster.wait_for_events(&["BrokerUnavailable: failed to subscribe"]);
    wait_for_page(&cluster);

    broker.restart();
    assert_eq!(wait_for_brokers(&cluster, &pod, "True"), ["", "True"]);
    cluster.wait_for_events(&["Subscribed: Subscribed to"]);

    broker.stop();
    assert_eq!(wait_for_brokers(&cluster, &pod, "False"), ["BrokerUnavailable", "True"]);
    wait_for_page(&cluster);
}

#[test]
fn app_with_a_wrong_broker_password_is_not_ready() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let broker = MqttBroker::start();

    let pod = deploy(&cluster, dir.path(), &broker.url().replace("secret", "hunter2"));

    cluster.wait_for_events(&["not authorized"]);
    assert_eq!(wait_for_brokers(&cluster, &pod, "False"), ["BrokerUnavailable", "False"]);
    assert!(!cluster.get(&[&pod])["status"].to_string().contains("hunter2"));
}
