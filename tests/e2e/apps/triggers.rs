//! MQTT, NATS, Redis and cron triggers, with real brokers.

use std::{collections::HashSet, fs, ops::Range, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::{MqttBroker, NatsServer, RedisServer, tool};

use super::{deployment, roll_out};
use crate::{
    cluster::{Cluster, anonymous_memory_mib},
    developer_loop::expect_exit,
    host_resources::workers,
};

/// The number of messages that restarts a timeout.
const PROGRESS_MESSAGES: usize = 2000;

/// A cluster with `probe-events`, whose replicas append to one file.
pub(super) struct Site {
    pub cluster: Cluster,
    pub dir: TempDir,
}

impl Site {
    pub fn start() -> Self {
        Self::with(Cluster::up())
    }

    pub fn with(cluster: Cluster) -> Self {
        cluster.import("probe-events.wasm", "events:v1");
        Self { cluster, dir: tempfile::tempdir().expect("create directory") }
    }

    pub fn handler(&self, name: &str, replicas: usize, triggers: &Value) -> Value {
        let annotations = json!({"coracle.dev/triggers": triggers.to_string()});
        let mut handler = deployment(name, "events:v1", self.dir.path(), &annotations, &[("OUT", "/host/out")]);
        handler["spec"]["replicas"] = replicas.into();
        handler
    }

    pub fn lines(&self) -> Vec<String> {
        fs::read_to_string(self.dir.path().join("out")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub fn wait_for_lines(&self, count: usize) -> Vec<String> {
        self.cluster.poll(|| {
            let lines = self.lines();
            if lines.len() >= count { Ok(lines) } else { Err(format!("{lines:?}")) }
        })
    }

    /// Times out only when messages stop arriving, since their rate depends on the host's load.
    pub fn wait_for_distinct_lines(&self, count: usize) {
        let mut arrived = 0;
        while arrived < count {
            arrived = self.cluster.poll(|| {
                let distinct = self.lines().into_iter().collect::<HashSet<_>>().len();
                let has_advanced = distinct >= count.min(arrived + PROGRESS_MESSAGES);
                has_advanced.then_some(distinct).ok_or(format!("{distinct} of {count} messages arrived"))
            });
        }
    }
}

pub fn mqtt(address: &str, topic: &str) -> Value {
    json!([{"type": "mqtt", "address": address, "topic": topic, "qos": 1}])
}

pub fn numbers(range: Range<usize>) -> String {
    range.map(|number| number.to_string() + "\n").collect()
}

#[test]
fn failing_and_oversized_messages_do_not_block_the_rest() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let mut handler = site.handler("app", 1, &mqtt(&broker.url(), "in/+"));
    handler["spec"]["template"]["metadata"]["annotations"]["coracle.dev/message-attempts"] = "3".into();
    roll_out(&site.cluster, &handler);

    broker.publish("in/a", &format!("{}\nfirst\n", "x".repeat(5 << 20)));
    site.cluster.wait_for_events(&["MessageTooLarge: dropped a message of 5242"]);
    broker.publish("in/a", "fail\ntrap\nlast\n");
    site.cluster.wait_for_events(&["MessageParked: parked a message on \"in/a\" as a dead letter"]);

    let lines = site.wait_for_lines(8);
    let count = |payload| lines.iter().filter(|line| line.ends_with(payload)).count();
    assert_eq!(["first", "fail", "trap", "last"].map(count), [1, 3, 3, 1]);
    assert_ne!(lines[7], "in/a last");
}

#[test]
fn lost_broker_shows_in_readiness_until_it_returns() {
    let site = Site::start();
    let mut broker = MqttBroker::start();
    roll_out(&site.cluster, &site.handler("app", 1, &mqtt(&broker.url(), "in")));

    broker.stop();
    site.cluster.wait_for("condition=Available=false", "deployment/app");
    site.cluster.wait_for_events(&["BrokerUnavailable: failed to subscribe"]);
    broker.restart();
    broker.publish("in", "queued\n");

    site.cluster.wait_for("condition=Available", "deployment/app");
    assert_eq!(site.wait_for_lines(1), ["in queued"]);
}

#[test]
fn bad_credentials_and_schedules_are_reported() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let nats = NatsServer::start();
    let wrong = |url: String| url.replace("secret", "hunter2");
    for (name, triggers) in [
        ("mqtt", mqtt(&wrong(broker.url()), "in")),
        ("nats", json!([{"type": "nats", "address": wrong(nats.url()), "subject": "in"}])),
        ("cron", json!([{"type": "cron", "cron_expression": "61 * * * *"}])),
        ("none", json!([])),
    ] {
        site.cluster.apply(&site.handler(name, 1, &triggers).to_string());
    }

    site.cluster.wait_for_events(&[
        "not authorized",
        "Authorization Violation",
        "cron expression \"61 * * * *\"",
        "has no trigger",
    ]);
    assert!(!site.cluster.kubectl(&["get", "events"]).contains("hunter2"));
}

#[test]
fn redis_and_mqtt_3_deliver_to_one_component() {
    let site = Site::start();
    let redis = RedisServer::start();
    let nats = NatsServer::start();
    let triggers = json!([
        {"type": "redis", "address": redis.url(), "channel": "news"},
        {"type": "mqtt", "address": format!("mqtt://app:secret@127.0.0.1:{}", nats.mqtt_port), "topic": "old", "qos": 1},
    ]);
    roll_out(&site.cluster, &site.handler("app", 1, &triggers));

    redis.publish("news", "one");
    assert_eq!(site.wait_for_lines(1), ["redis one"]);
    let topic = format!("mqtt://app:secret@127.0.0.1:{}/old", nats.mqtt_port);
    expect_exit(0, Command::new(tool("mosquitto_pub")).args(["-L", &topic, "-q", "1", "-m", "two"]));
    assert_eq!(site.wait_for_lines(2), ["redis one", "old two"]);
}

#[test]
fn brokers_are_reached_over_tls_only_with_their_cas() {
    let site = Site::start();
    let broker = MqttBroker::start();
    let nats = NatsServer::start();
    let redis = RedisServer::start();
    fs::write(site.dir.path().join("ca.pem"), [&*broker.ca_pem, &nats.ca_pem, &redis.ca_pem].concat()).unwrap();
    let triggers = [
        json!({"type": "mqtt", "address": broker.tls_url(), "topic": "in"}),
        json!({"type": "nats", "address": nats.url().replace("nats:", "tls:"), "subject": "in"}),
        json!({"type": "redis", "address": redis.tls_url(), "channel": "in"}),
    ];

    let mut handler = site.handler("app", 1, &json!(triggers));
    let env = handler["spec"]["template"]["spec"]["containers"][0]["env"].as_array_mut().unwrap();
    env.push(json!({"name": "SSL_CERT_FILE", "value": "/host/ca.pem"}));
    roll_out(&site.cluster, &handler);
    broker.publish("in", "one\n");
    site.wait_for_lines(1);
    redis.publish("in", "two");
    assert_eq!(site.wait_for_lines(2), ["in one", "redis two"]);

    for trigger in &triggers {
        site.cluster.apply(&site.handler(trigger["type"].as_str().unwrap(), 1, &json!([trigger])).to_string());
    }
    let ports = [broker.tls_port, nats.port, redis.tls_port];
    site.cluster.watch_events(ports.into(), |port, event| {
        event.contains(&format!(":{port}")) && event.contains("invalid peer certificate")
    });
}

#[test]
fn each_cron_tick_runs_on_one_replica() {
    let site = Site::start();
    roll_out(&site.cluster, &site.handler("app", 3, &json!([{"type": "cron", "cron_expression": "* * * * * *"}])));

    let ticks = site.wait_for_lines(site.lines().len() + 4);
    assert_eq!(ticks.iter().collect::<HashSet<_>>().len(), ticks.len(), "{ticks:?}");
}

#[test]
fn cron_of_a_daemon_set_runs_in_every_pod_without_an_annotation() {
    let mut site = Site::with(Cluster::split());
    let mut set = site.handler("app", 1, &json!([{"type": "cron", "cron_expression": "* * * * * *"}]));
    set["kind"] = "DaemonSet".into();
    set["spec"].as_object_mut().expect("a spec").retain(|key, _| key == "selector" || key == "template");
    site.cluster.apply(&set);
    site.wait_for_lines(1);

    let pod = site.cluster.get(&["pods"])["items"][0].take();
    assert_eq!(pod["metadata"]["annotations"].get("coracle.dev/cron-on-every-replica"), None);

    // A tick that runs on only one node is claimed in the store.
    site.cluster.kill();
    site.wait_for_lines(site.lines().len() + 3);
}

#[test]
fn ticks_reuse_instances_that_have_their_own_expression() {
    let site = Site::start();
    let expressions = ["* * * * * *", "*/1 * * * * *"];
    let triggers = json!(expressions.map(|expression| json!({"type": "cron", "cron_expression": expression})));
    let annotations = json!({"coracle.dev/triggers": triggers.to_string(), "coracle.dev/requests-per-instance": "100"});
    let env = [("OUT", "/host/out"), ("COUNT_TICKS", "1")];
    roll_out(&site.cluster, &deployment("app", "events:v1", site.dir.path(), &annotations, &env));

    for expression in expressions {
        site.cluster.poll(|| {
            let lines = site.lines();
            lines.contains(&format!("{expression} tick 2")).then_some(()).ok_or(format!("{lines:?}"))
        });
    }
}

#[test]
fn backlog_of_a_killed_replica_is_handled_by_another() {
    // More than a subscriber reads ahead, so some are unacknowledged and some still queued.
    const BACKLOG: usize = 600;
    let site = Site::start();
    let broker = MqttBroker::start();
    let handler = site.handler("app", 1, &mqtt(&broker.url(), "$share/app/in"));

    let mut stuck = handler.clone();
    let pod = &mut stuck["spec"]["template"];
    pod["metadata"]["annotations"]["coracle.dev/dead-letter-quota"] = "0".into();
    pod["spec"]["containers"][0]["env"] = json!([{"name": "OUT", "value": "/absent/out"}]);
    pod["spec"]["terminationGracePeriodSeconds"] = 0.into();
    // The second replica's session has no successor.
    stuck["spec"]["replicas"] = 2.into();
    roll_out(&site.cluster, &stuck);
    broker.publish("in", &numbers(0..BACKLOG));

    roll_out(&site.cluster, &handler);
    site.wait_for_distinct_lines(BACKLOG);
}

#[test]
fn no_message_is_lost_across_a_broker_restart_a_runtime_kill_and_an_update() {
    const BATCH: usize = 20_000;
    let site = Site::start();
    let mut broker = MqttBroker::start();
    let mut handler = site.handler("app", 3, &mqtt(&broker.url(), "$share/app/in"));
    roll_out(&site.cluster, &handler);

    // The publisher outruns the handlers, so each fault meets a backlog.
    let mut memory = Vec::new();
    for batch in 0..5 {
        broker.publish("in", &numbers(batch * BATCH..(batch + 1) * BATCH));
        match batch {
            1 => broker.restart(),
            2 => site.cluster.kill_runtime(),
            3 => {
                handler["spec"]["template"]["metadata"]["labels"]["version"] = "2".into();
                roll_out(&site.cluster, &handler);
            }
            _ => {}
        }
        site.wait_for_distinct_lines((batch + 1) * BATCH);
        // Each replica has its own worker because of its `hostPath`.
        let workers = workers(site.cluster.data());
        assert!(workers.len() >= 3, "{workers:?}");
        memory.push(workers.iter().map(|(pid, _)| anonymous_memory_mib(*pid)).sum::<u64>());
    }
    assert!(memory[1] <= memory[0] + 8 && memory[4] <= memory[2] + 8, "the workers' memory grew: {memory:?} MiB");
}
