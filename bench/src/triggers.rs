//! `bench triggers`: MQTT messages per second through a Wasm handler, and through `mosquitto_sub` on the same broker.
//!
//! `mosquitto_pub` sends QoS 1 messages as fast as Mosquitto takes them. A round lasts until the subscriber has received the last
//! one. Both subscribers discard the others. The handler has one replica with default settings, so each message gets a new instance,
//! in order.

use std::{fs, path::Path};

use serde_json::json;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    command::output,
    deadline::poll,
    error::BenchError,
    mosquitto::{Broker, run},
    report::{Better, Report, median},
};

const MESSAGES: u16 = 60_000;
const ROUNDS: usize = 5;
const IMAGE: &str = "probe-events:v1";

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    let out = dir.path().join("out");
    let broker = Broker::start(arguments, cluster).await?;

    cluster.import(&arguments.guest_named("probe-events"), IMAGE).await?;
    cluster.deploy(&handler(arguments, &broker, dir.path())?).await?;
    cluster.ready("handler", 1).await?;
    // With a stored session, it misses nothing while it connects.
    let session = ["-c", "-i", "native"];
    output(broker.client("mosquitto_sub", "native").args(session).arg("-E")).await?;

    let mut wasm = Vec::new();
    let mut native = Vec::new();
    for _ in 0..ROUNDS {
        let handled = poll("the last message", async || Ok(fs::remove_file(&out).ok()));
        wasm.push(broker.rate("wasm", MESSAGES, handled).await?);

        let mut subscriber = broker.client("mosquitto_sub", "native");
        subscriber.args(session).args(["-C", &MESSAGES.to_string()]);
        native.push(broker.rate("native", MESSAGES, run(&mut subscriber)).await?);
    }

    let wasm = median(wasm);
    let native = median(native);
    report.record("MQTT messages, Wasm handler", "1/s", wasm);
    report.record("MQTT messages, mosquitto_sub", "1/s", native);
    report.record_ratio("MQTT messages, Wasm handler / mosquitto_sub", Better::Higher, wasm / native);
    Ok(())
}

fn handler(arguments: &Arguments, broker: &Broker, dir: &Path) -> Result<Workload, BenchError> {
    let dir = fs::canonicalize(dir).map_err(BenchError::file(dir))?;
    Ok(Workload::new("handler", IMAGE, arguments.port)
        .annotation("coracle.dev/triggers", &broker.trigger("wasm"))
        .pod("hostNetwork", true.into())
        .pod("volumes", json!([{"name": "host", "hostPath": {"path": dir}}]))
        .container("volumeMounts", json!([{"name": "host", "mountPath": "/host"}]))
        .container("env", json!([{"name": "OUT", "value": "/host/out"}])))
}
