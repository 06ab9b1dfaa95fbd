//! MQTT sessions belong to the workload: they outlast its Pods, and follow changes of its triggers.

use std::{fs, path::Path};

use serde_json::{Value, json};
use test_support::{MqttBroker, NatsServer};

use super::{
    roll_out,
    triggers::{Site, mqtt, numbers},
};
use crate::cluster::Cluster;

fn lines(topic: &str, payloads: &str) -> Vec<String> {
    payloads.lines().map(|payload| format!("{topic} {payload}")).collect()
}

fn scale(cluster: &Cluster, replicas: usize) {
    cluster.kubectl(&["scale", "deployment/app", &format!("--replicas={replicas}")]);
    wait_for_pods(cluster, replicas, replicas);
}

fn wait_for_pods(cluster: &Cluster, total: usize, ready: usize) {
    cluster.poll(|| {
        let states = cluster.kubectl(&["get", "pods", "--no-headers"]);
        let is_met = states.lines().count() == total && states.matches(" 1/1 ").count() == ready;
        if is_met { Ok(()) } else { Err(states) }
    });
}

fn change_revision(handler: &mut Value) {
    handler["spec"]["template"]["metadata"]["labels"]["version"] = "2".into();
}

#[test]
fn messages_wait_in_order_while_the_workload_has_no_pod() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let mut expected = Vec::new();

    for (filter, topic) in [("plain", "plain"), ("$share/app/shared", "shared")] {
        roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&broker.url(), filter)));
        // The second round resumes a session that another Pod has resumed before.
        for round in [0..20, 20..40] {
            scale(&site.cluster, 0);
            broker.publish(topic, &numbers(round.clone()));
            scale(&site.cluster, 1);

            expected.extend(lines(topic, &numbers(round)));
            assert_eq!(site.wait_for_lines(expected.len()), expected);
        }
    }
}

#[test]
fn every_replica_receives_a_plain_topic_and_only_one_session_remains() {
    let site = Site::start();
    let broker = MqttBroker::start();
    roll_out(&site.cluster, &site.handler("app", 3, &mqtt(&broker.url(), "in")));
    broker.publish("in", "all\n");
    site.wait_for_lines(3);

    scale(&site.cluster, 0);
    broker.publish("in", "queued\n");
    scale(&site.cluster, 3);
    broker.publish("in", "last\n");

    let mut received = site.wait_for_lines(7);
    received.sort();
    assert_eq!(received, lines("in", "all\nall\nall\nlast\nlast\nlast\nqueued"));
}

#[test]
fn two_revisions_do_not_both_receive_a_plain_topic() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let mut handler = site.handler("app", 1, &mqtt(&broker.url(), "in"));
    roll_out(&site.cluster, &handler);

    // The new Pod never becomes available, so the old one stays.
    handler["spec"]["minReadySeconds"] = 500.into();
    change_revision(&mut handler);
    site.cluster.apply(&handler.to_string());
    site.cluster.wait_for_events(&["Standing by"]);
    wait_for_pods(&site.cluster, 2, 2);
    broker.publish("in", &numbers(0..20));
    assert_eq!(site.wait_for_lines(20), lines("in", &numbers(0..20)));

    site.cluster.kubectl(&["rollout", "undo", "deployment/app"]);
    site.cluster.kubectl(&["patch", "deployment/app", "-p", r#"{"spec": {"minReadySeconds": 0}}"#]);
    wait_for_pods(&site.cluster, 1, 1);
    broker.publish("in", &numbers(20..40));
    assert_eq!(site.wait_for_lines(40), lines("in", &numbers(0..40)));
}

#[test]
fn revision_with_a_wrong_password_leaves_the_session_to_the_old_one() {
    let site = Site::start();
    let broker = MqttBroker::start();
    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&broker.url(), "in")));

    let wrong = site.handler("app", 1, &mqtt(&broker.url().replace("secret", "wrong"), "in"));
    site.cluster.apply(&wrong.to_string());
    site.cluster.wait_for_events(&["not authorized"]);
    broker.publish("in", "one\n");

    assert_eq!(site.wait_for_lines(1), ["in one"]);
    wait_for_pods(&site.cluster, 2, 1);
}

#[test]
fn changed_topic_gets_the_backlog_of_the_old_one_and_nothing_later() {
    for parameters in ["", "?client_id=app"] {
        let site = Site::start();
        let broker = MqttBroker::start();
        let address = format!("{}{parameters}", broker.url());
        roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&address, "old")));
        scale(&site.cluster, 0);
        broker.publish("old", "queued\n");

        roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&address, "new")));
        site.wait_for_lines(1);
        broker.publish("old", "late\n");
        broker.publish("new", "last\n");
        assert_eq!(site.wait_for_lines(2), ["old queued", "new last"], "{parameters}");
    }
}

#[test]
fn renamed_app_receives_what_its_shared_subscription_has_queued() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let triggers = mqtt(&broker.url(), "$share/group/in");
    roll_out(&site.cluster, &site.handler("app", 1, &triggers));
    broker.publish("in", "0\n");
    site.wait_for_lines(1);
    scale(&site.cluster, 0);
    broker.publish("in", &numbers(1..20));

    roll_out(&site.cluster, &site.handler("renamed", 1, &triggers));
    assert_eq!(site.wait_for_lines(20), lines("in", &numbers(0..20)));
}

#[test]
fn shared_subscription_has_no_gap_when_a_replica_changes_its_session_after_a_broker_restart() {
    let site = Site::start();
    let mut broker = MqttBroker::start();
    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&broker.url(), "$share/group/in")));
    // The Pod leaves its ReplicaSet and keeps the first session, so its replacement gets a second one.
    let first = site.cluster.kubectl(&["get", "pods", "-o", "name"]);
    site.cluster.kubectl(&["label", first.trim(), "app-"]);
    wait_for_pods(&site.cluster, 2, 2);

    broker.stop();
    site.cluster.kubectl(&["delete", first.trim()]);
    broker.restart();

    // Mosquitto discards messages until the replacement has subscribed again. It then moves to the first session.
    let mut end = 0;
    let mut publish_batch = || {
        broker.publish("in", &numbers(end..end + 200));
        end += 200;
    };
    while site.lines().is_empty() {
        publish_batch();
    }
    (0..3).for_each(|_| publish_batch());

    let number = |line: &String| line.strip_prefix("in ")?.parse::<usize>().ok();
    let start = site.wait_for_lines(1).first().and_then(number).expect("a number");
    site.wait_for_distinct_lines(end - start);
}

#[test]
fn triggers_and_replicas_with_one_client_id_share_one_connection() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let address = format!("{}?client_id=app", broker.url());
    let triggers = json!(["in/a", "in/+"].map(|topic| json!({"type": "mqtt", "address": address, "topic": topic})));
    roll_out(&site.cluster, &site.handler("app", 3, &triggers));

    broker.publish("in/a", "both\n");
    site.wait_for_lines(2);
    broker.publish("in/b", "one\n");
    assert_eq!(site.wait_for_lines(3), ["in/a both", "in/a both", "in/b one"]);
    assert!(!site.cluster.kubectl(&["get", "events"]).contains("BrokerUnavailable"));

    site.cluster.kubectl(&["delete", "pods", "--all"]);
    broker.publish("in/b", "two\n");
    assert_eq!(site.wait_for_lines(4)[3..], ["in/b two"]);
}

#[test]
fn messages_that_exceed_the_quota_stay_with_the_broker() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let mut handler = site.handler("app", 1, &mqtt(&broker.url(), "in"));
    let pod = &mut handler["spec"]["template"];
    pod["metadata"]["annotations"]["coracle.dev/dead-letter-quota"] = "2Ki".into();
    pod["spec"]["containers"][0]["env"] = json!([{"name": "OUT", "value": "/absent/out"}]);
    roll_out(&site.cluster, &handler);

    broker.publish("in", &numbers(0..300));
    site.cluster.wait_for_events(&["quota of 2048 bytes exceeded"]);
    scale(&site.cluster, 0);

    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&broker.url(), "in")));
    site.wait_for_distinct_lines(300);
}

#[test]
fn node_without_a_server_resumes_its_session_and_loses_no_failing_message() {
    let mut site = Site::with(Cluster::split());
    let broker = MqttBroker::start();
    let mut handler = site.handler("app", 1, &mqtt(&broker.url(), "in"));
    handler["spec"]["template"]["metadata"]["annotations"]["coracle.dev/message-attempts"] = "1".into();
    roll_out(&site.cluster, &handler);

    site.cluster.kill();
    site.cluster.kill_runtime();
    broker.publish("in", "fail\ngood\n");
    assert_eq!(site.wait_for_lines(2), ["in fail", "in good"]);

    // The attempt during the outage does not count.
    let logs = site.cluster.data().to_owned();
    site.cluster.poll(|| if has_logged(&logs, "failed to add a message") { Ok(()) } else { Err(String::new()) });
    site.cluster.start();
    assert_eq!(site.wait_for_lines(3), ["in fail", "in good", "in fail"]);
}

/// Searches the containers' logs below `dir`, since no API server can serve them.
fn has_logged(dir: &Path, text: &str) -> bool {
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            return has_logged(&path, text);
        }
        path.extension().is_some_and(|it| it == "log") && fs::read_to_string(path).is_ok_and(|log| log.contains(text))
    })
}

#[test]
fn broker_that_gives_less_than_requested_is_reported() {
    let site = Site::start();
    let limited = MqttBroker::start_with_listener("max_qos 0");
    let nats = NatsServer::start();

    for (name, port, filter) in [("qos", limited.tls_port, "in"), ("share", nats.mqtt_port, "$share/app/in")] {
        roll_out(&site.cluster, &site.handler(name, 1, &mqtt(&format!("mqtt://app:secret@127.0.0.1:{port}"), filter)));
    }
    site.cluster.wait_for_events(&["it granted QoS 0 instead of 1", "does not define shared subscriptions"]);
}
