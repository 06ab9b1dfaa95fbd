//! MQTT sessions belong to the workload: they outlast its Pods, and follow changes of its triggers.

use std::{fs, path::Path, thread, time::Duration};

use serde_json::{Value, json};
use test_support::{MqttBroker, NatsServer, publish_mqtt};

use super::{
    roll_out,
    triggers::{Site, mqtt, numbers},
};
use crate::cluster::Cluster;

/// Brokers differ in what MQTT leaves open. NATS has only version 3.1.1, and no shared subscriptions.
enum Broker {
    Mosquitto(MqttBroker),
    Nats(NatsServer),
}

impl Broker {
    fn url(&self) -> String {
        match self {
            Self::Mosquitto(broker) => broker.url(),
            Self::Nats(server) => server.mqtt_url(),
        }
    }

    fn publish(&self, topic: &str, lines: &str) {
        publish_mqtt(&self.url(), topic, lines);
    }
}

/// Declares a test for each function and broker.
macro_rules! with_each_broker {
    ($($test:ident,)*) => {$(
        mod $test {
            use super::*;

            #[test]
            fn mosquitto() {
                $test(&Broker::Mosquitto(MqttBroker::start()));
            }

            #[test]
            fn nats() {
                $test(&Broker::Nats(NatsServer::start()));
            }
        }
    )*};
}

with_each_broker! {
    messages_wait_in_order_while_the_workload_has_no_pod,
    every_replica_receives_a_plain_topic_and_only_one_session_remains,
    two_revisions_do_not_both_receive_a_plain_topic,
    revision_with_a_wrong_password_leaves_the_session_to_the_old_one,
    changed_topic_gets_the_backlog_of_the_old_one,
    changed_topic_of_a_fixed_client_id_gets_the_backlog_of_the_old_one,
    triggers_and_replicas_with_one_client_id_share_one_connection,
    messages_that_exceed_the_quota_stay_with_the_broker,
    node_without_a_server_resumes_its_session_and_loses_no_failing_message,
}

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

fn messages_wait_in_order_while_the_workload_has_no_pod(broker: &Broker) {
    let site = Site::start();
    let mut expected = Vec::new();

    let shared = matches!(broker, Broker::Mosquitto(_)).then_some(("$share/app/shared", "shared"));
    for (filter, topic) in [("plain", "plain")].into_iter().chain(shared) {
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

fn every_replica_receives_a_plain_topic_and_only_one_session_remains(broker: &Broker) {
    let site = Site::start();
    let mut handler = site.handler("app", 3, &mqtt(&broker.url(), "in"));
    handler["spec"]["template"]["metadata"]["annotations"]["coracle.dev/messages-on-every-replica"] = "true".into();
    roll_out(&site.cluster, &handler);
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

fn two_revisions_do_not_both_receive_a_plain_topic(broker: &Broker) {
    let site = Site::start();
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

fn revision_with_a_wrong_password_leaves_the_session_to_the_old_one(broker: &Broker) {
    let site = Site::start();
    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&broker.url(), "in")));

    let wrong = site.handler("app", 1, &mqtt(&broker.url().replace("secret", "wrong"), "in"));
    site.cluster.apply(&wrong.to_string());
    site.cluster.wait_for_events(&["not authorized"]);
    broker.publish("in", "one\n");

    assert_eq!(site.wait_for_lines(1), ["in one"]);
    wait_for_pods(&site.cluster, 2, 1);
}

fn changed_topic_gets_the_backlog_of_the_old_one(broker: &Broker) {
    change_topic(broker, &broker.url());
}

fn changed_topic_of_a_fixed_client_id_gets_the_backlog_of_the_old_one(broker: &Broker) {
    change_topic(broker, &format!("{}?client_id=app", broker.url()));
}

/// Checks that the whole backlog is handled, and that the old subscription then ends.
fn change_topic(broker: &Broker, address: &str) {
    // This is more than either broker sends without an acknowledgement.
    const BACKLOG: usize = 1500;
    let site = Site::start();
    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(address, "old")));
    scale(&site.cluster, 0);
    broker.publish("old", &numbers(0..BACKLOG));

    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(address, "new")));
    site.wait_for_distinct_lines(BACKLOG);

    let has_line = |line: String| if site.lines().contains(&line) { Ok(()) } else { Err(line) };
    let mut round = 0;
    site.cluster.poll(|| {
        round += 1;
        broker.publish("old", &format!("late {round}\n"));
        // Faster messages would count as a backlog.
        thread::sleep(Duration::from_secs(1));
        broker.publish("new", &format!("{round}\n"));
        site.cluster.poll(|| has_line(format!("new {round}")));
        has_line(format!("old late {round}")).err().map(drop).ok_or("the old topic is still received".to_owned())
    });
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
fn idle_triggers_send_no_request_to_the_store() {
    /// Twice the interval at which leases are renewed when that is needed.
    const SAMPLE: Duration = Duration::from_secs(10);
    let site = Site::start();
    let broker = MqttBroker::start();
    roll_out(&site.cluster, &site.handler("shared", 2, &mqtt(&broker.url(), "$share/group/in")));
    roll_out(&site.cluster, &site.handler("standby", 2, &mqtt(&format!("{}?client_id=app", broker.url()), "in")));
    roll_out(&site.cluster, &site.handler("plain", 2, &mqtt(&broker.url(), "in")));

    let requests = || {
        let metrics = site.cluster.kubectl(&["get", "--raw", "/metrics"]);
        metrics.lines().filter(|line| line.starts_with("keyvalue_requests_total")).collect::<Vec<_>>().join("\n")
    };
    site.cluster.poll(|| {
        let before = requests();
        assert!(before.contains("write"), "{before}");
        thread::sleep(SAMPLE);
        if requests() == before { Ok(()) } else { Err(before) }
    });
}

#[test]
fn replica_without_a_server_receives_the_share_of_another_session() {
    let mut site = Site::start();
    let mut broker = MqttBroker::start();
    roll_out(&site.cluster, &site.handler("app", 2, &mqtt(&broker.url(), "$share/group/in")));
    scale(&site.cluster, 0);
    broker.publish("in", &numbers(0..20));

    // The replica reaches the broker only once the store is unavailable.
    broker.stop();
    site.cluster.kubectl(&["scale", "deployment/app", "--replicas=1"]);
    site.cluster.wait_for_events(&["BrokerUnavailable"]);
    site.cluster.kill();
    broker.restart();

    site.wait_for_distinct_lines(20);
    assert!(has_logged(site.cluster.data(), "draining another session"));
}

fn triggers_and_replicas_with_one_client_id_share_one_connection(broker: &Broker) {
    let site = Site::start();
    let address = format!("{}?client_id=app", broker.url());
    let triggers = json!(["in/a", "in/+"].map(|topic| json!({"type": "mqtt", "address": address, "topic": topic})));
    roll_out(&site.cluster, &site.handler("app", 3, &triggers));

    // In MQTT 3.1.1, a broker may send a copy for each filter, and nothing says which copy is for which.
    let copies = if matches!(broker, Broker::Nats(_)) { 2 } else { 1 };
    let mut expected = vec!["in/a both"; 2 * copies];
    broker.publish("in/a", "both\n");
    site.wait_for_lines(expected.len());
    broker.publish("in/b", "one\n");
    expected.push("in/b one");
    assert_eq!(site.wait_for_lines(expected.len()), expected);
    assert!(!site.cluster.kubectl(&["get", "events"]).contains("BrokerUnavailable"));

    site.cluster.kubectl(&["delete", "pods", "--all"]);
    broker.publish("in/b", "two\n");
    assert_eq!(site.wait_for_lines(expected.len() + 1)[expected.len()..], ["in/b two"]);
}

fn messages_that_exceed_the_quota_stay_with_the_broker(broker: &Broker) {
    let site = Site::start();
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

fn node_without_a_server_resumes_its_session_and_loses_no_failing_message(broker: &Broker) {
    let mut site = Site::with(Cluster::split());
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
fn broker_that_may_lack_shared_subscriptions_is_reported() {
    let site = Site::start();
    let nats = NatsServer::start();
    let url = format!("mqtt://app:secret@127.0.0.1:{}", nats.mqtt_port);

    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&url, "$share/app/in")));
    site.cluster.wait_for_events(&["does not define shared subscriptions"]);
}

#[test]
fn broker_that_would_lose_messages_keeps_the_pod_unready() {
    let site = Site::start();
    let limited = MqttBroker::start_with_listener("max_qos 0");
    let url = format!("mqtt://app:secret@127.0.0.1:{}", limited.tls_port);

    site.cluster.apply(&site.handler("app", 1, &mqtt(&url, "in")).to_string());
    site.cluster.wait_for_events(&["it grants only QoS 0"]);
    wait_for_pods(&site.cluster, 1, 0);
}
