//! `bench start`: time from an empty data directory to a Ready node.

use std::{path::Path, process::Stdio, time::Instant};

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api,
    api::{WatchEvent, WatchParams},
    config::Kubeconfig,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use crate::{
    Arguments,
    cluster::{client, free_address, with_deadline},
    error::BenchError,
    report::Report,
};

const ROUNDS: usize = 5;

pub async fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        times.push(with_deadline("the cluster to start", start_once(arguments)).await?);
    }
    report.record_latencies("start on an empty folder to a Ready node", &times);
    Ok(())
}

async fn start_once(arguments: &Arguments) -> Result<std::time::Duration, BenchError> {
    let dir = tempfile::tempdir().map_err(BenchError::file("temporary directory"))?;
    let mut command = Command::new(&arguments.coracle);
    command
        .args(["up", "--node-name", "node", "--data-dir"])
        .arg(dir.path())
        .args(["--listen", &free_address()?.to_string()])
        .args(["--kubelet-listen", &free_address()?.to_string()])
        .args(["--cluster-cidr", "127.120.0.0/16", "--service-cidr", "127.121.0.0/16"]);

    let started = Instant::now();
    let mut child = spawn_server(command, &arguments.coracle).await?;
    let path = dir.path().join("admin.kubeconfig");
    let client = client(Kubeconfig::read_from(&path)).await?;
    let mut events = Api::<Node>::all(client).watch(&WatchParams::default(), "0").await?.boxed();
    while let Some(event) = events.try_next().await? {
        if let WatchEvent::Added(node) | WatchEvent::Modified(node) = event
            && let Some(conditions) = node.status.and_then(|status| status.conditions)
            && conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
        {
            let elapsed = started.elapsed();
            terminate(&mut child).await?;
            return Ok(elapsed);
        }
    }

    Err(BenchError::Other("the Node watch ended unexpectedly".to_owned()))
}

/// Spawns a server, which is killed on drop, and waits until it prints its kubeconfig path.
pub async fn spawn_server(mut command: Command, binary: &Path) -> Result<Child, BenchError> {
    // A server runs in the host's network namespace, unless the caller has created one and passes `--datapath`.
    command.env("CORACLE_DATAPATH", "userspace");
    command.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let mut child = command.spawn().map_err(BenchError::file(binary))?;
    let output =
        child.stdout.take().ok_or_else(|| BenchError::Other("failed to capture the server's stdout".to_owned()))?;
    let mut lines = BufReader::new(output).lines();
    while let Some(line) = lines.next_line().await.map_err(BenchError::file(binary))? {
        if line.starts_with("export KUBECONFIG") {
            return Ok(child);
        }
    }
    Err(BenchError::Other(format!("failed to start {}: it exited before serving", binary.display())))
}

/// Sends SIGTERM and waits, so that the server also stops its container runtime.
pub async fn terminate(child: &mut Child) -> Result<(), BenchError> {
    let pid = child.id().and_then(|pid| rustix::process::Pid::from_raw(i32::try_from(pid).ok()?));
    if let Some(pid) = pid {
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)
            .map_err(|error| BenchError::Other(error.to_string()))?;
    }
    child.wait().await.map_err(BenchError::file("coracle"))?;
    Ok(())
}
