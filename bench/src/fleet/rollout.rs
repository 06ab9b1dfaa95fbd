//! Staged rollouts with the default plan: how far a version gets that crashes after a minute, and how long a good one takes.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use super::Hub;
use crate::{
    Arguments, command,
    error::BenchError,
    report::{Report, progress},
};

const CHANNEL: &str = "worker:stable";
const IMAGE: &str = "registry.coracle.internal/worker:v1";
const TIMEOUT: Duration = Duration::from_secs(1800);
const CRASH_AFTER: Duration = Duration::from_secs(60);
const NEVER: Duration = Duration::from_hours(24);
/// Outlasts the default soak, after which a hub that had forgotten the halt would start the next wave.
const OBSERVATION: Duration = Duration::from_secs(200);

pub async fn measure(
    arguments: &Arguments,
    hub: &mut Hub<'_>,
    sites: &[&str],
    report: &mut Report,
) -> Result<(), BenchError> {
    command::output(hub.command().args(["image", "push"]).arg(arguments.guest.with_file_name("probe.wasm")).arg(IMAGE))
        .await?;
    command::output(hub.command().args(["site", "follow", CHANNEL]).args(sites)).await?;
    command::output_within(TIMEOUT, publish(hub, "first", NEVER)?.arg("--waves=100%")).await?;

    progress("a version that crashes");
    let started = Instant::now();
    let published = command::output(publish(hub, "crashing", CRASH_AFTER)?.arg("--no-wait")).await?;
    let digest = published.trim().rsplit('@').next().unwrap_or_default();
    sleep(CRASH_AFTER / 2).await;
    hub.restart().await?;
    let halted =
        ["wait", "rollouts.fleet.coracle.dev/worker.stable", "--for=jsonpath={.status.phase}=Halted", "--timeout=10m"];
    command::output_within(TIMEOUT, hub.kubectl().args(halted)).await?;
    report.record("fleet: a version that crashes after 60 s halts", "s", started.elapsed().as_secs_f64());

    hub.restart().await?;
    sleep(OBSERVATION).await;
    report.record(
        format!("fleet: of {} sites, it reaches", sites.len()),
        "sites",
        sites_with(hub, digest).await? as f64,
    );

    progress("a good version");
    let started = Instant::now();
    let published = command::output_within(TIMEOUT, &mut publish(hub, "fixed", NEVER)?).await?;
    let reached = sites_with(hub, published.trim().rsplit('@').next().unwrap_or_default()).await?;
    report.record(
        format!("fleet: a good version reaches {reached} sites in waves"),
        "s",
        started.elapsed().as_secs_f64(),
    );
    Ok(())
}

/// Returns the command that publishes a Deployment whose container fails after `lifetime`.
fn publish(hub: &Hub<'_>, version: &str, lifetime: Duration) -> Result<Command, BenchError> {
    let labels = json!({"app": "worker"});
    let container = json!({"name": version, "image": IMAGE, "args": ["exit", "1", lifetime.as_millis().to_string()]});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let deployment =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "worker"}, "spec": spec});

    let dir = hub.dir.path().join(version);
    let written = fs::create_dir(&dir).and_then(|()| fs::write(dir.join("worker.json"), deployment.to_string()));
    written.map_err(BenchError::file(&dir))?;

    let mut command = hub.command();
    command.args(["channel", "publish", "--timeout=900"]).arg(dir).arg(CHANNEL);
    Ok(command)
}

/// Counts the sites that report the version as their target.
async fn sites_with(hub: &Hub<'_>, digest: &str) -> Result<usize, BenchError> {
    let sites = command::output(hub.kubectl().args(["get", "sites", "--output=json"])).await?;
    let sites: Value = serde_json::from_str(&sites).map_err(|error| BenchError::Other(error.to_string()))?;
    let channels =
        sites["items"].as_array().into_iter().flatten().filter_map(|site| site["status"]["channels"].as_array());
    Ok(channels.flatten().filter(|channel| channel["target"] == digest).count())
}
