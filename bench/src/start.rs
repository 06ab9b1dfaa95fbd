//! `bench start`: time from an empty data directory to a Ready node.

use std::{process::Stdio, time::Instant};

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api,
    api::{WatchEvent, WatchParams},
};
use tokio::process::Command;

use crate::{
    Arguments,
    cluster::connect,
    command::{spawn_server, terminate},
    deadline::with_deadline,
    error::BenchError,
    report::Report,
    testbed::free_address,
};

const ROUNDS: usize = 5;

pub async fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        times.push(with_deadline("the cluster to start", start_once(arguments)).await?);
    }
    report.record_latencies("empty data directory to a Ready node", &times);
    Ok(())
}

async fn start_once(arguments: &Arguments) -> Result<std::time::Duration, BenchError> {
    let dir = arguments.temp_dir()?;
    let mut command = Command::new(&arguments.coracle);
    command
        .args(["up", "--node-name", "node", "--data-dir"])
        .arg(dir.path())
        .args(["--listen", &free_address()?.to_string()])
        .args(["--kubelet-listen", &free_address()?.to_string()])
        .args(["--cluster-cidr", "127.120.0.0/16", "--service-cidr", "127.121.0.0/16"]);

    let started = Instant::now();
    let mut child = spawn_server(command, Stdio::null()).await?;
    let path = dir.path().join("admin.kubeconfig");
    let client = connect(&path).await?;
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
