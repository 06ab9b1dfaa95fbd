//! The memory that 40 clients take while each reads a list of 20 MB at 2 MB/s, in each encoding.

use std::time::Duration;

use futures::future::try_join_all;
use http::Method;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::time::sleep;

use super::{MEGABYTE, SAMPLE_INTERVAL, Sender, Tenant, failed};
use crate::{
    Arguments,
    cluster::{Cluster, core_path, send},
    error::BenchError,
    report::{Report, progress},
};

const CLIENTS: usize = 40;
const OBJECTS: usize = 40;
const OBJECT_BYTES: usize = 500_000;
const BYTES_PER_SECOND: f64 = 2e6;
const ENCODINGS: [(&str, &str); 3] =
    [("JSON", "application/json"), ("protobuf", "application/vnd.kubernetes.protobuf"), ("YAML", "application/yaml")];

pub async fn measure(
    arguments: &Arguments,
    cluster: &Cluster,
    tenant: &Tenant,
    report: &mut Report,
) -> Result<(), BenchError> {
    for number in 0..OBJECTS {
        let metadata = json!({"name": format!("large-{number}"), "labels": {"large": ""}});
        let object = json!({"metadata": metadata, "data": {"key": "x".repeat(OBJECT_BYTES)}});
        cluster.create(&core_path("configmaps"), &object).await?;
    }

    let path = core_path("configmaps?labelSelector=large");
    for (encoding, accept) in ENCODINGS {
        progress(&format!("overload: slow lists in {encoding}"));
        let before = cluster.processes.settled_usage(arguments).await.anonymous_memory;
        let read = async |_| read_slowly(Sender { accept, ..tenant.connect(64 << 10).await? }, &path).await;

        let mut peak = before;
        let sample = async {
            loop {
                sleep(10 * SAMPLE_INTERVAL).await;
                peak = peak.max(cluster.processes.usage().anonymous_memory);
            }
        };
        tokio::select! {
            read = try_join_all((0..CLIENTS).map(read)) => drop(read?),
            () = sample => {}
        }
        report.record(format!("Slow lists in {encoding}: added anonymous memory"), "MB", (peak - before) / MEGABYTE);
    }

    send(&cluster.client, Method::DELETE, &path, None).await.map(drop)
}

async fn read_slowly(sender: Sender, path: &str) -> Result<(), BenchError> {
    let mut response = sender.start(Method::GET, path, None).await?;
    let started = tokio::time::Instant::now();
    let mut bytes = 0;
    while let Some(frame) = response.frame().await.transpose().map_err(failed)? {
        bytes += frame.data_ref().map_or(0, |data| data.len());
        tokio::time::sleep_until(started + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
    }

    if bytes < OBJECTS * OBJECT_BYTES {
        return Err(failed(format!("a list had {bytes} bytes and the status {}", response.status())));
    }
    Ok(())
}
