//! A workload handles each message once, however many replicas it has.

use std::{collections::BTreeMap, ops::Range, thread, time::Duration};

use serde_json::{Value, json};
use test_support::{MqttBroker, NatsServer, RedisServer, publish_mqtt};

use super::triggers::{Site, mqtt, numbers};

const EVERY_REPLICA: &str = "coracle.dev/messages-on-every-replica";
/// The topics, which start the lines of their messages.
const TOPICS: [&str; 6] = ["mqtt5", "qos0", "clean", "mqtt3", "nats", "redis"];

struct Brokers {
    mosquitto: MqttBroker,
    nats: NatsServer,
    redis: RedisServer,
}

impl Brokers {
    fn start() -> Self {
        Self { mosquitto: MqttBroker::start(), nats: NatsServer::start(), redis: RedisServer::start() }
    }

    /// Returns a trigger for each of [`TOPICS`].
    fn triggers(&self) -> Value {
        let mosquitto = self.mosquitto.url();
        json!([
            {"type": "mqtt", "address": mosquitto, "topic": "mqtt5"},
            {"type": "mqtt", "address": mosquitto, "topic": "qos0", "qos": 0},
            {"type": "mqtt", "address": format!("{mosquitto}?clean_session=true"), "topic": "clean"},
            {"type": "mqtt", "address": self.nats.mqtt_url(), "topic": "mqtt3"},
            {"type": "nats", "address": self.nats.url(), "subject": "nats"},
            {"type": "redis", "address": self.redis.url(), "channel": "redis"},
        ])
    }

    fn publish(&self, topic: &str, range: Range<usize>) {
        match topic {
            "redis" => range.for_each(|number| self.redis.publish(topic, &number.to_string())),
            "mqtt3" | "nats" => publish_mqtt(&self.nats.mqtt_url(), topic, &numbers(range)),
            _ => self.mosquitto.publish(topic, &numbers(range)),
        }
    }
}

/// Applies a workload, and waits until all of its Pods are ready.
fn roll_out(site: &Site, workload: &Value) {
    site.cluster.apply(workload);
    let name = format!("{}/{}", workload["kind"].as_str().unwrap(), workload["metadata"]["name"].as_str().unwrap());
    site.cluster.kubectl(&["rollout", "status", &name, "--timeout=60s"]);
}

fn stateful_set(mut handler: Value) -> Value {
    handler["kind"] = "StatefulSet".into();
    handler
}

fn on_every_replica(mut handler: Value) -> Value {
    handler["spec"]["template"]["metadata"]["annotations"][EVERY_REPLICA] = "true".into();
    handler
}

/// Waits until each message has been handled `least` times, and returns the lines of those that were handled more often.
fn wait_for_copies(site: &Site, topics: &[&str], range: Range<usize>, least: usize) -> Vec<String> {
    site.cluster.poll(|| {
        let lines = topics.iter().flat_map(|topic| range.clone().map(move |number| (format!("{topic} {number}"), 0)));
        let mut copies = BTreeMap::from_iter(lines);
        for line in site.lines() {
            copies.entry(line).and_modify(|count| *count += 1);
        }

        if let Some((line, count)) = copies.iter().find(|(_, count)| **count < least) {
            return Err(format!("{line} was handled {count} times instead of {least}"));
        }
        Ok(copies.into_iter().filter(|(_, count)| *count > least).map(|(line, _)| line).collect())
    })
}

#[test]
fn each_workload_gets_one_copy_unless_every_replica_is_to_have_one() {
    let site = Site::start();
    let brokers = Brokers::start();
    let handler = |name, replicas| site.handler(name, replicas, &brokers.triggers());

    for (workload, copies) in
        [(handler("app", 3), 1), (stateful_set(handler("set", 2)), 2), (on_every_replica(handler("cache", 2)), 4)]
    {
        roll_out(&site, &workload);
        let range = 10 * copies..10 * copies + 10;
        for topic in TOPICS {
            brokers.publish(topic, range.clone());
        }
        assert_eq!(wait_for_copies(&site, &TOPICS, range, copies), [""; 0]);
    }
}

#[test]
fn rolling_update_neither_loses_nor_repeats_a_message() {
    const BATCH: usize = 50;
    // The MQTT broker of NATS repeats the messages of a backlog that is older than 30 s, also within one connection.
    const BUSY: [&str; 2] = ["mqtt5", "nats"];
    let site = Site::start();
    let brokers = Brokers::start();
    let mut handler = site.handler("app", 2, &brokers.triggers());
    roll_out(&site, &handler);

    handler["spec"]["template"]["metadata"]["labels"]["version"] = "2".into();
    let mut rounds = 0;
    thread::scope(|scope| {
        let update = scope.spawn(|| {
            roll_out(&site, &handler);
            site.cluster.kubectl(&["wait", "--for=delete", "pods", "--selector=!version", "--timeout=60s"]);
        });
        while !update.is_finished() {
            BUSY.iter().for_each(|topic| brokers.publish(topic, rounds * BATCH..(rounds + 1) * BATCH));
            brokers.publish("redis", rounds..rounds + 1);
            // The handlers stay busy, but no more than two batches behind.
            wait_for_copies(&site, &BUSY, 0..rounds * BATCH, 1);
            rounds += 1;
        }
    });

    assert_eq!(wait_for_copies(&site, &BUSY, 0..rounds * BATCH, 1), [""; 0]);
    // Redis has two subscribers for a moment.
    let repeated = wait_for_copies(&site, &["redis"], 0..rounds, 1);
    assert!(repeated.len() <= 2, "{repeated:?} of {rounds}");
}

#[test]
fn standby_continues_when_the_subscriber_is_deleted() {
    let site = Site::start();
    let brokers = Brokers::start();
    roll_out(&site, &site.handler("app", 1, &brokers.triggers()));
    let subscriber = site.cluster.kubectl(&["get", "pods", "-o", "name"]);
    // The Pod leaves its ReplicaSet, so it has no further replacement.
    site.cluster.kubectl(&["label", subscriber.trim(), "app-"]);
    site.cluster.wait_for_events(&["Standing by for \"redis\"", "Standing by for \"mqtt5\""]);
    site.cluster.kubectl(&["delete", subscriber.trim()]);

    let mut round = 0;
    site.cluster.poll(|| {
        round += 1;
        TOPICS.iter().for_each(|topic| brokers.publish(topic, round..round + 1));
        let lines = site.lines();
        let silent = TOPICS.iter().find(|topic| !lines.iter().any(|line| line.starts_with(**topic)));
        silent.map_or(Ok(()), |topic| Err(format!("{topic} has no subscriber")))
    });
    assert_eq!(wait_for_copies(&site, &["mqtt5", "mqtt3"], 1..round + 1, 1), [""; 0]);
}

/// Release 0.2.0 leaves the same sessions.
#[test]
fn sessions_of_further_replicas_are_emptied_once_the_workload_needs_only_one() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let mut app = site.handler("app", 2, &mqtt(&broker.url(), "app"));
    // Killed replicas leave their sessions.
    app["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 0.into();
    let set = stateful_set(site.handler("set", 2, &mqtt(&broker.url(), "set")));

    for (name, workload) in [("app", app), ("set", set)] {
        roll_out(&site, &on_every_replica(workload.clone()));
        site.cluster.kubectl(&["delete", workload["kind"].as_str().unwrap(), name, "--cascade=foreground"]);
        broker.publish(name, &numbers(0..20));
        roll_out(&site, &workload);
        wait_for_copies(&site, &[name], 0..20, 1);

        let mut number = 20;
        site.cluster.poll(|| {
            number += 1;
            broker.publish(name, &numbers(number..number + 1));
            // Faster messages would count as a backlog.
            thread::sleep(Duration::from_secs(1));
            let repeated = wait_for_copies(&site, &[name], number..number + 1, 1);
            if repeated.is_empty() { Ok(()) } else { Err(format!("{repeated:?} was repeated")) }
        });
    }
}
