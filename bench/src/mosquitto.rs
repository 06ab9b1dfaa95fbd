//! A Mosquitto broker and its command-line clients.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    process::Stdio,
    time::Instant,
};

use serde_json::json;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{
    Arguments,
    cluster::Cluster,
    deadline::{poll, with_deadline},
    error::BenchError,
    testbed::address_facing,
};

const PROGRAM: &str = "mosquitto";

/// A running broker that the cluster's node can reach.
pub struct Broker {
    address: SocketAddr,
    _process: Child,
    dir: TempDir,
}

impl Broker {
    pub async fn start(arguments: &Arguments, cluster: &Cluster) -> Result<Self, BenchError> {
        let dir = arguments.temp_dir()?;
        let config = dir.path().join("mosquitto.conf");
        let address = address_facing(cluster).await?;
        let settings = "allow_anonymous true\nmax_queued_messages 0\nset_tcp_nodelay true\nlog_type error";
        fs::write(&config, format!("listener {} {}\n{settings}\n", address.port(), address.ip()))
            .map_err(BenchError::file(&config))?;

        let process = Command::new(PROGRAM).arg("-c").arg(&config).kill_on_drop(true).spawn();
        let process = process.map_err(BenchError::spawn(PROGRAM))?;
        poll("the broker", async || Ok(TcpStream::connect(address).ok())).await?;
        Ok(Self { address, _process: process, dir })
    }

    /// Returns the value of `coracle.dev/triggers` that subscribes to `topic`.
    pub fn trigger(&self, topic: &str) -> String {
        json!([{"type": "mqtt", "address": format!("mqtt://{}", self.address), "topic": topic, "qos": 1}]).to_string()
    }

    pub fn client(&self, program: &str, topic: &str) -> Command {
        let mut command = Command::new(program);
        command.args(["-L", &format!("mqtt://{}/{topic}", self.address), "-q", "1", "-V", "5", "--nodelay"]);
        command
    }

    /// Publishes `count` messages, and returns their rate until `received` completes. The last payload is `last`, and the others
    /// are `skip`. `mosquitto_pub` has 16 bits for the IDs of its queued messages.
    pub async fn rate(
        &self,
        topic: &str,
        count: u16,
        received: impl Future<Output = Result<(), BenchError>>,
    ) -> Result<f64, BenchError> {
        let messages = self.dir.path().join("messages");
        fs::write(&messages, "skip\n".repeat(usize::from(count) - 1) + "last\n")
            .map_err(BenchError::file(&messages))?;
        let mut publisher = self.client("mosquitto_pub", topic);
        publisher.arg("-l").stdin(File::open(&messages).map_err(BenchError::file(&messages))?);

        let started = Instant::now();
        let timed = async { received.await.map(|()| started.elapsed()) };
        let (elapsed, ()) =
            with_deadline("the messages", async { tokio::try_join!(timed, run(&mut publisher)) }).await?;
        Ok(f64::from(count) / elapsed.as_secs_f64())
    }
}

/// Runs a client, and discards its output.
pub async fn run(command: &mut Command) -> Result<(), BenchError> {
    let status = command.stdout(Stdio::null()).kill_on_drop(true).status().await;
    let status = status.map_err(BenchError::spawn(command.as_std().get_program()))?;
    status
        .success()
        .then_some(())
        .ok_or_else(|| BenchError::Other(format!("failed to run {:?}: {status}", command.as_std())))
}
