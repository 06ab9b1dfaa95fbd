//! Hardware that is replaced or cloned.

use std::fs;

use serde_json::json;

use super::{
    Hub, config_map, shop_with_secrets,
    stolen::{SITE_ALPN, Thief, identity},
    text, wait_for_variable,
};
use crate::cluster::Cluster;

#[test]
fn new_hardware_gets_the_name_labels_and_secrets_of_the_site_that_it_replaces() {
    let hub = Hub::start();
    let old = hub.add_site("berlin", &[]);
    hub.cluster.kubectl(&["label", "site/berlin", "floor=2"]);
    hub.set_secrets(0, "berlin", "TOKEN=first");
    hub.publish(0, &shop_with_secrets("1", &["TOKEN"]), &[]);

    assert!(hub.coracle(1, &["site", "replace", "berlin"]).1.contains("is connected"));
    let token = hub.file("replacement");
    fs::write(&token, hub.coracle(0, &["site", "replace", "berlin", "--yes"]).0).expect("write token");
    hub.wait_for_state("Offline");
    assert_eq!(Thief::connect(&hub, &identity(&old), SITE_ALPN).open_session("berlin"), 401);

    let new = Cluster::up_with(&["--hub", &hub.cluster.url(), "--hub-token-file", text(&token)]);
    new.wait_for("create", "service/shop");
    for (name, value) in [("CORACLE_SITE", "berlin"), ("CORACLE_SITE_LABEL_FLOOR", "2"), ("TOKEN", "first")] {
        wait_for_variable(&new, name, value);
    }
    hub.wait_for_state("Current");
    assert_eq!(hub.cluster.kubectl(&["get", "sites", "-o", "name"]).lines().count(), 1);
}

#[test]
fn two_devices_with_one_certificate_are_reported_and_get_no_secrets() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.set_secrets(0, "berlin", "TOKEN=first");
    hub.publish(0, &shop_with_secrets("1", &["TOKEN"]), &[]);

    // The site takes its session back.
    let mut clone = Thief::connect(&hub, &identity(&site), SITE_ALPN);
    assert_eq!(clone.open_session("berlin"), 200);
    assert_eq!(clone.send("PUT", "/report", &[], "{}") / 100, 2);
    assert!(hub.wait_for_state("Degraded").contains("several devices"));

    let mut clone = Thief::connect(&hub, &identity(&site), SITE_ALPN);
    assert_eq!(clone.open_session("berlin"), 200);
    let assignment: serde_json::Value = serde_json::from_str(clone.read(Some("\n")).lines().next().unwrap()).unwrap();
    assert_eq!((&assignment["conflict"], &assignment["values"]), (&json!(true), &json!(null)));
}

#[test]
fn device_whose_clock_is_months_behind_enrolls_and_applies_a_version() {
    test_support::require_root!();
    // libfaketime leaves files in `/dev/shm`, so that is private.
    const TEN_MONTHS_AGO: &str = "mount -t tmpfs tmpfs /dev/shm
        export FAKETIME=-300d FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
        LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1); export LD_PRELOAD";
    let hub = Hub::start();
    let _site =
        hub.add_site_with("berlin", &hub.cluster.url(), &[], |flags| Cluster::up_after_script(TEN_MONTHS_AGO, flags));

    assert!(hub.publish(0, &[config_map("first")], &[]).1.contains("1 current"));
}
