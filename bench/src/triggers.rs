//! `bench triggers`: MQTT messages per second through a Wasm handler, and through `mosquitto_sub` on the same broker.
//!
//! `mosquitto_pub` sends QoS 1 messages as fast as Mosquitto takes them. A round lasts until the subscriber has received the last
//! one. Both subscribers discard the others. The handler has one replica with default settings, so each message gets a new instance,
//! in order.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Stdio,
    time::Instant,
};

use serde_json::json;
use tokio::process::Command;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    command::output,
    deadline::{poll, with_deadline},
    error::BenchError,
    report::{Better, Report, median},
    testbed::address_facing,
};

/// `mosquitto_pub` has 16 bits for the IDs of its queued messages.
const MESSAGES: u16 = 60_000;
const ROUNDS: usize = 5;
const BROKER: &str = "mosquitto";
const IMAGE: &str = "probe-events:v1";

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    let [config, messages, out] = ["mosquitto.conf", "messages", "out"].map(|name| dir.path().join(name));
    fs::write(&messages, "skip\n".repeat(usize::from(MESSAGES) - 1) + "last\n").map_err(BenchError::file(&messages))?;

    let address = address_facing(cluster).await?;
    let settings = "allow_anonymous true\nmax_queued_messages 0\nset_tcp_nodelay true\nlog_type error";
    fs::write(&config, format!("listener {} {}\n{settings}\n", address.port(), address.ip()))
        .map_err(BenchError::file(&config))?;
    let _broker =
        Command::new(BROKER).arg("-c").arg(&config).kill_on_drop(true).spawn().map_err(BenchError::spawn(BROKER))?;
    poll("the broker", async || Ok(TcpStream::connect(address).ok())).await?;

    cluster.import(&arguments.guest_named("probe-events"), IMAGE).await?;
    cluster.deploy(&handler(arguments, address, dir.path())?).await?;
    cluster.ready("handler", 1).await?;
    // With a stored session, it misses nothing while it connects.
    let session = ["-c", "-i", "native"];
    output(client("mosquitto_sub", address, "native").args(session).arg("-E")).await?;

    let mut wasm = Vec::new();
    let mut native = Vec::new();
    for _ in 0..ROUNDS {
        let handled = poll("the last message", async || Ok(fs::remove_file(&out).ok()));
        wasm.push(rate(address, "wasm", &messages, handled).await?);

        let mut subscriber = client("mosquitto_sub", address, "native");
        subscriber.args(session).args(["-C", &MESSAGES.to_string()]);
        native.push(rate(address, "native", &messages, run(&mut subscriber)).await?);
    }

    let wasm = median(wasm);
    let native = median(native);
    report.record("MQTT messages, Wasm handler", "1/s", wasm);
    report.record("MQTT messages, mosquitto_sub", "1/s", native);
    report.record_ratio("MQTT messages, Wasm handler / mosquitto_sub", Better::Higher, wasm / native);
    Ok(())
}

fn handler(arguments: &Arguments, broker: SocketAddr, dir: &Path) -> Result<Workload, BenchError> {
    let triggers = json!([{"type": "mqtt", "address": format!("mqtt://{broker}"), "topic": "wasm", "qos": 1}]);
    let dir = fs::canonicalize(dir).map_err(BenchError::file(dir))?;
    Ok(Workload::new("handler", IMAGE, arguments.port)
        .annotation("coracle.dev/triggers", &triggers.to_string())
        .pod("hostNetwork", true.into())
        .pod("volumes", json!([{"name": "host", "hostPath": {"path": dir}}]))
        .container("volumeMounts", json!([{"name": "host", "mountPath": "/host"}]))
        .container("env", json!([{"name": "OUT", "value": "/host/out"}])))
}

fn client(program: &str, broker: SocketAddr, topic: &str) -> Command {
    let mut command = Command::new(program);
    command.args(["-L", &format!("mqtt://{broker}/{topic}"), "-q", "1", "-V", "5", "--nodelay"]);
    command
}

async fn run(command: &mut Command) -> Result<(), BenchError> {
    let status = command.stdout(Stdio::null()).kill_on_drop(true).status().await;
    let status = status.map_err(BenchError::spawn(command.as_std().get_program()))?;
    status
        .success()
        .then_some(())
        .ok_or_else(|| BenchError::Other(format!("failed to run {:?}: {status}", command.as_std())))
}

/// Publishes the lines of `messages`, and returns their rate until `received` completes.
async fn rate(
    broker: SocketAddr,
    topic: &str,
    messages: &Path,
    received: impl Future<Output = Result<(), BenchError>>,
) -> Result<f64, BenchError> {
    let mut publisher = client("mosquitto_pub", broker, topic);
    publisher.arg("-l").stdin(File::open(messages).map_err(BenchError::file(messages))?);

    let started = Instant::now();
    let timed = async { received.await.map(|()| started.elapsed()) };
    let (elapsed, ()) = with_deadline("the messages", async { tokio::try_join!(timed, run(&mut publisher)) }).await?;
    Ok(f64::from(MESSAGES) / elapsed.as_secs_f64())
}
