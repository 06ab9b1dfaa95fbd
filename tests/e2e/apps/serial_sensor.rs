//! The `serial-sensor` example, with a pseudo-terminal as its sensor and a real broker.

use std::{fs, os::unix::fs::symlink};

use serde_json::json;
use test_support::{MqttBroker, Pty};

use super::{roll_out, triggers::Site};
use crate::cluster::{Cluster, root};

fn wait_for_log(cluster: &Cluster, text: &str, count: usize) {
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["logs", "deployment/serial-sensor"]);
        let log = String::from_utf8_lossy(&output.stdout);
        if log.matches(text).count() >= count { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn readings_reach_the_broker_before_and_after_replugging() {
    let site = Site::start();
    let cluster = &site.cluster;
    let broker = MqttBroker::start();
    let triggers = json!([{"type": "mqtt", "address": broker.url(), "topic": "sensors/+", "qos": 1}]);
    roll_out(cluster, &site.handler("subscriber", 1, &triggers));

    let sensor = Pty::open();
    let link = site.dir.path().join("by-id");
    symlink(sensor.path(), &link).expect("create symlink");
    let manifest = fs::read_to_string(root().join("wasm-examples/serial-sensor/serial-sensor.yaml"))
        .expect("read manifest")
        .replace("/dev/ttyUSB0", link.to_str().expect("UTF-8 path"))
        // The broker listens on the host's loopback.
        .replace("      containers:", "      hostNetwork: true\n      containers:");
    cluster.import("serial-sensor.wasm", "coracle.local/serial-sensor:v1");
    cluster.kubectl(&[
        "create",
        "secret",
        "generic",
        "serial-sensor",
        &format!("--from-literal=broker={}", broker.url()),
    ]);
    cluster.apply(&manifest);

    wait_for_log(cluster, "opened", 1);
    assert_eq!(sensor.settings().output_speed(), 9600);
    sensor.write_line(".5\r\nnoise\r\n21.5\r");
    assert_eq!(site.wait_for_lines(1), ["sensors/greenhouse 21.5"]);

    fs::remove_file(&link).expect("remove symlink");
    drop(sensor);
    wait_for_log(cluster, "failed to read /dev/sensor: I/O error", 1);

    let sensor = Pty::open();
    symlink(sensor.path(), &link).expect("create symlink");
    wait_for_log(cluster, "opened", 2);
    sensor.write_line("\n22");
    assert_eq!(site.wait_for_lines(2)[1], "sensors/greenhouse 22");
}
