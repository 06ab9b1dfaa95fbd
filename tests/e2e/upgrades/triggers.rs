//! An app with an MQTT and a cron trigger, which must miss no message and repeat no tick during an upgrade.

use std::{collections::HashSet, fs, path::PathBuf, thread, time::Duration};

use serde_json::json;
use test_support::{Process, tool};

use crate::{apps::deployment, network::lab::Lab};

const IMAGE: &str = "coracle.local/probe-events:v1";
const BROKER_PORT: u16 = 11883;

/// The app and its broker, which runs on the router.
pub struct Triggers {
    _broker: Process,
    /// Each replica appends its messages and ticks to this file.
    output: PathBuf,
}

impl Triggers {
    pub fn deploy(lab: &Lab, replicas: usize) -> Self {
        let ip = lab.router.ipv4;
        let broker = lab.start_broker(BROKER_PORT);

        let dir = lab.dir().join("events");
        fs::create_dir(&dir).expect("create directory");
        let triggers = json!([
            {"type": "mqtt", "address": format!("mqtt://{ip}:{BROKER_PORT}"), "topic": "$share/events/in", "qos": 1},
            {"type": "cron", "cron_expression": "* * * * * *"},
        ]);
        let annotations = json!({"coracle.dev/triggers": triggers.to_string()});
        let mut app = deployment("events", IMAGE, &dir, &annotations, &[("OUT", "/host/out")]);
        app["spec"]["replicas"] = replicas.into();
        lab.import("probe-events.wasm", IMAGE);
        lab.apply(&app);
        lab.wait_for(&format!("jsonpath={{.status.readyReplicas}}={replicas}"), "deployment/events");
        Self { _broker: broker, output: dir.join("out") }
    }

    /// Runs `work`, while a client publishes numbered messages. All must be handled, and the ticks must continue.
    pub fn under_messages<T: Send>(&self, lab: &Lab, work: impl FnOnce() -> T + Send) -> T {
        let url = format!("mqtt://{}:{BROKER_PORT}/in", lab.router.ipv4);
        let mut published = 0;
        let mut publish = || {
            lab.client.sh(&format!("{:?} -L {url} -q 1 -m {published}", tool("mosquitto_pub")));
            published += 1;
        };
        let result = thread::scope(|scope| {
            let work = scope.spawn(work);
            while !work.is_finished() {
                publish();
                thread::sleep(Duration::from_millis(50));
            }
            work.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        publish();

        let ticks_before = self.payloads("cron").len();
        lab.poll(|| {
            let handled: HashSet<_> = self.payloads("in").into_iter().collect();
            let missing: Vec<_> = (0..published).filter(|number| !handled.contains(number)).collect();
            if missing.is_empty() { Ok(()) } else { Err(format!("of {published} messages, {missing:?} are missing")) }
        });
        let ticks = lab.poll(|| {
            let ticks = self.payloads("cron");
            if ticks.len() > ticks_before + 1 { Ok(ticks) } else { Err("the ticks have stopped".to_owned()) }
        });
        assert_eq!(ticks.iter().collect::<HashSet<_>>().len(), ticks.len(), "a tick ran twice: {ticks:?}");
        result
    }

    /// Returns the numbers that the handlers have recorded for a topic, or for `cron`.
    fn payloads(&self, source: &str) -> Vec<u64> {
        let lines = fs::read_to_string(&self.output).unwrap_or_default();
        lines.lines().filter_map(|line| line.strip_prefix(source)?.trim().parse().ok()).collect()
    }
}
