//! Versions that meet each other, another channel, or changes on site.

use serde_json::{Value, json};

use super::{CHANNEL, Hub, assert_serves, config_map, object, shop, text, wait_for_variable};
use crate::cluster::guest;

#[test]
fn fix_does_not_wait_for_the_timeout_of_a_version_that_never_becomes_ready() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let stateful = |version: &str, port: u16| {
        let mut spec = shop(version).remove(0)["spec"].take();
        spec["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": port}});
        [object("apps/v1", "StatefulSet", "shop", &spec)]
    };

    hub.publish(0, &stateful("unready", 1), &["--timeout=86400", "--no-wait"]);
    site.wait_for("create", "pod/shop-0");
    hub.publish(0, &stateful("fixed", super::PORT), &["--no-wait"]);

    hub.wait_for_state("Current");
    assert_eq!(site.field("pod/shop-0", ".spec.containers[0].env[0].value"), "fixed");
}

#[test]
fn version_without_replicas_keeps_the_scale() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let scaled = |version: &str, replicas: u32| {
        let mut objects = shop(version);
        objects[0]["spec"]["replicas"] = replicas.into();
        objects
    };

    hub.publish(0, &scaled("1", 2), &[]);
    hub.publish(0, &shop("2"), &[]);
    assert_eq!(site.field("deployment/shop", ".spec.replicas"), "2");

    hub.publish(1, &scaled("bad", 3), &[]);
    assert_eq!(site.field("deployment/shop", ".spec.replicas"), "2");
}

#[test]
fn missing_secret_is_to_be_set_for_the_site() {
    let hub = Hub::start();
    let _site = hub.add_site("berlin", &[]);
    let mut objects = shop("1");
    let source = json!({"secretKeyRef": {"name": "shop-secrets", "key": "TOKEN"}});
    objects[0]["spec"]["template"]["spec"]["containers"][0]["env"] = json!([{"name": "TOKEN", "valueFrom": source}]);

    let (_, stderr) = hub.publish(1, &objects, &[]);
    assert!(stderr.contains("not set: TOKEN") && stderr.contains("--sites"), "{stderr}");
}

#[test]
fn resume_undoes_changes_on_site() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.publish(0, &shop("1"), &[]);

    site.kubectl(&["delete", "deployment/shop", "configmap/settings"]);
    hub.coracle(0, &["site", "resume", "berlin"]);
    hub.coracle(0, &["channel", "status", CHANNEL, "--wait"]);
    assert_serves(&site, "1");
}

#[test]
fn channels_share_an_object_but_not_a_field() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let (_, stderr) = hub.coracle(0, &["site", "follow", "base:stable", "berlin"]);
    assert!(stderr.contains("base:stable has no version yet"), "{stderr}");
    let shared = |data: Value| {
        let mut shared = config_map("shared");
        shared["data"] = data;
        [shared]
    };
    let data = || site.field("configmap/shared", ".data");

    hub.publish(0, &shared(json!({"a": "1"})), &[]);
    hub.publish_to("base:stable", 0, &shared(json!({"b": "1"})), &[]);
    let (_, stderr) = hub.publish(1, &shared(json!({"a": "2", "b": "2"})), &[]);
    assert!(stderr.contains("the channel base sets .data.b to another value"), "{stderr}");
    assert_eq!(data(), r#"{"a":"1","b":"1"}"#);

    hub.publish_to("base:stable", 0, &[config_map("base")], &[]);
    assert_eq!(data(), r#"{"a":"1","b":"1"}"#);
    hub.publish(0, &shared(json!({"a": "2", "b": "2"})), &[]);
    hub.publish(0, &[config_map("shop")], &[]);
    assert!(!site.kubectl(&["get", "configmaps", "-o", "name"]).contains("shared"));
}

#[test]
fn job_runs_once_until_it_changes() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let image = "registry.coracle.internal/task:v1";
    hub.coracle(0, &["image", "push", text(&guest("counter-cli.wasm")), image]);
    let version = |other: &str, directory: &str| {
        let container = json!({"name": "task", "image": image, "args": [directory]});
        let template = json!({"spec": {"restartPolicy": "Never", "containers": [container]}});
        [object("batch/v1", "Job", "task", &json!({"template": template})), config_map(other)]
    };
    hub.publish(0, &version("first", "/tmp"), &[]);

    // As after `ttlSecondsAfterFinished`.
    site.kubectl(&["delete", "job/task"]);
    hub.publish(0, &version("second", "/tmp"), &[]);
    hub.coracle(0, &["site", "resume", "berlin"]);
    hub.coracle(0, &["channel", "status", CHANNEL, "--wait"]);
    assert_eq!(site.kubectl(&["get", "jobs", "-o", "name"]), "");

    hub.publish(0, &version("second", "/tmp/"), &[]);
    assert_eq!(site.field("job/task", ".status.succeeded"), "1");
}

#[test]
fn changed_config_map_is_tried_and_undone_if_it_breaks_the_app() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let configured = |data: Value| {
        let mut objects = shop("1");
        let variable = json!({"name": "MODE", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "mode"}}});
        objects[0]["spec"]["template"]["spec"]["containers"][0]["env"] = json!([variable]);
        objects[2]["data"] = data;
        objects
    };
    hub.publish(0, &configured(json!({"mode": "first"})), &[]);
    hub.publish(0, &configured(json!({"mode": "second"})), &[]);
    wait_for_variable(&site, "MODE", "second");

    hub.publish(1, &configured(json!({"misspelled": "third"})), &[]);
    assert_eq!(site.field("configmap/settings", ".data.mode"), "second");
    wait_for_variable(&site, "MODE", "second");
}

#[test]
fn version_drops_a_variable_that_was_added_on_site() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.publish(0, &shop("1"), &[]);
    site.kubectl(&["set", "env", "deployment/shop", "DEBUG=1"]);
    wait_for_variable(&site, "DEBUG", "1");

    hub.publish(0, &shop("2"), &[]);
    wait_for_variable(&site, "DEBUG", "");
}

#[test]
fn two_channels_change_a_value_that_they_share() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.coracle(0, &["site", "follow", "base:stable", "berlin"]);
    let shared = |value: &str| {
        let mut shared = config_map("shared");
        shared["data"] = json!({"key": value});
        [shared]
    };
    hub.publish(0, &shared("1"), &[]);
    hub.publish_to("base:stable", 0, &shared("1"), &[]);

    hub.publish(1, &shared("2"), &[]);
    hub.publish_to("base:stable", 0, &shared("2"), &[]);
    hub.coracle(0, &["site", "resume", "berlin"]);
    hub.coracle(0, &["channel", "status", CHANNEL, "--wait"]);
    assert_eq!(site.field("configmap/shared", ".data.key"), "2");
}

#[test]
fn site_returns_from_a_later_canary_to_stable() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.publish(0, &[config_map("stable")], &[]);
    hub.publish_to("shop:canary", 0, &[config_map("canary")], &[]);

    for tag in ["canary", "stable"] {
        let channel = format!("shop:{tag}");
        hub.coracle(0, &["site", "follow", &channel, "berlin"]);
        hub.coracle(0, &["channel", "status", &channel, "--wait"]);
        site.kubectl(&["get", "configmap", tag]);
    }
}
