//! Versions that meet each other, another channel, or changes on site.

use serde_json::{Value, json};

use super::{CHANNEL, Hub, assert_serves, config_map, object, shop};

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
fn missing_secret_is_to_be_set_at_the_site() {
    let hub = Hub::start();
    let _site = hub.add_site("berlin", &[]);
    let mut objects = shop("1");
    let source = json!({"secretKeyRef": {"name": "shop-secrets", "key": "TOKEN"}});
    objects[0]["spec"]["template"]["spec"]["containers"][0]["env"] = json!([{"name": "TOKEN", "valueFrom": source}]);

    let (_, stderr) = hub.publish(1, &objects, &[]);
    assert!(stderr.contains("not set: TOKEN") && stderr.contains("or with --site"), "{stderr}");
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
