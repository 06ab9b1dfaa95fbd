//! `bench scale-from-zero`: time from connecting to a Service whose Deployment has no Pods to the response.
//!
//! HPAs scale 20 Deployments to zero. Each then gets one request on its node port, without retries.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::{
    Arguments,
    cluster::{Cluster, Workload, core_path, group_path},
    deadline::{with_deadline, with_timeout},
    error::BenchError,
    load,
    report::{Report, progress},
};

const APP: &str = "sleeper";
/// Several of the HPA controller's 15 s periods.
const SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a round, in which its status updates and Events are written.
const PAUSE: Duration = Duration::from_millis(100);

/// Each round has a Deployment of its own, so that the benchmark waits only once for the scale-down.
pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    let names: Vec<String> = (0..arguments.rounds()).map(|round| format!("{APP}-{round}")).collect();
    let node = cluster.node_ip().await?;
    let mut services = Vec::new();
    for name in &names {
        services.push(
            cluster
                .deploy_with_node_port(&Workload::new(name, &arguments.image, arguments.port).app(APP), node)
                .await?,
        );
    }
    cluster.ready(APP, names.len()).await?;

    progress("scale-from-zero: waiting for the scale-down");
    for name in &names {
        cluster.create(&group_path("autoscaling/v2", "horizontalpodautoscalers"), &autoscaler(name)).await?;
    }
    let scaled_down = async {
        while cluster.count(&core_path("pods?limit=1")).await? > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    with_timeout(SCALE_DOWN_TIMEOUT, "the Deployments to scale to zero", scaled_down).await?;
    cluster.processes.until_idle().await;

    let mut times = Vec::new();
    for service in services {
        // There is no retry: the first connection must be held and served.
        let started = Instant::now();
        with_deadline("the response to a held connection", load::expect_ok(service, "/", "")).await?;
        times.push(started.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    report.record_latencies("zero replicas to the response", &times);
    Ok(())
}

fn autoscaler(name: &str) -> Value {
    let metric = json!({
        "describedObject": {"apiVersion": "v1", "kind": "Service", "name": name},
        "metric": {"name": "http_requests_per_second"},
        "target": {"type": "AverageValue", "averageValue": "100"},
    });
    json!({
        "metadata": {"name": name},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
            "minReplicas": 0,
            "maxReplicas": 1,
            "metrics": [{"type": "Object", "object": metric}],
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
        },
    })
}
