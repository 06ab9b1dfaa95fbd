//! `bench scheduling`: Pods created and bound per second on simulated nodes, compared with kube-scheduler.
//!
//! Each system in turn gets 1,000 simulated nodes (`--nodes`) and no real one. A node has 32 CPUs, 128 GiB and 110
//! Pods, and renews its Lease every 10 s. Then 64 clients create 5,000 Pods (`--scheduling-pods`) that request 100m of
//! CPU and 128 MiB.
//!
//! The rate covers the time from the first create to the last binding that a watch reports, so it includes the API
//! server and the store. The rate of the creates alone is reported as its upper bound. kube-scheduler has its default
//! profile, but **its client rate limit of 50 requests per second is lifted**. Its API server runs without
//! TaintNodesByCondition, because no controller would remove the taints.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::{
    check_capacity,
    nodes::{IMAGE, Nodes},
    resources,
};
use crate::{
    Arguments,
    cluster::{Cluster, PodSummary, PodWatch, core_path},
    deadline::with_deadline,
    error::BenchError,
    peers::Kubernetes,
    report::{Better, Report, progress},
    testbed::{Role, with_testbed},
};

const CONCURRENT_CREATES: usize = 64;
const WARM_UP_PODS: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The systems run one after the other, because the nodes' heartbeats keep an idle one busy.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    check_capacity(arguments, arguments.scheduling_pods + WARM_UP_PODS)?;
    with_testbed(arguments, async |testbed| {
        let mut rate = f64::NAN;
        let coracle = async |cluster: &Cluster| {
            rate = measure_on(arguments, cluster, "Coracle", report).await?;
            Ok(())
        };
        testbed.run(Role::Server, &[], coracle).await?;

        let mut peer = Kubernetes::start(arguments).await?;
        peer.start_scheduler(arguments)?;
        let peer_rate =
            measure_on(arguments, &peer.cluster, &format!("kube-scheduler {}", peer.version), report).await?;
        report.record_ratio(
            format!("scheduling, {} nodes, Coracle / kube-scheduler", arguments.nodes),
            Better::Higher,
            rate / peer_rate,
        );
        Ok(())
    })
}

/// Returns the Pods per second.
async fn measure_on(
    arguments: &Arguments,
    cluster: &Cluster,
    system: &str,
    report: &mut Report,
) -> Result<f64, BenchError> {
    let count = arguments.scheduling_pods;
    progress(&format!("scheduling: {count} Pods on {} nodes with {system}", arguments.nodes));
    let mut nodes = Nodes::register(cluster, arguments.nodes).await?;
    nodes.during(with_deadline("the Nodes' taints to be removed", untainted(cluster))).await?;
    nodes.during(schedule(cluster, "warm-up", WARM_UP_PODS)).await?;

    let cpu_before = cluster.processes.cpu();
    let started = Instant::now();
    let (pods, created) = nodes.during(schedule(cluster, "measured", count)).await?;
    let rate = count as f64 / started.elapsed().as_secs_f64();
    let cpu = cluster.processes.cpu() - cpu_before;

    let mut pods_by_node = HashMap::<&str, u32>::new();
    for pod in &pods {
        *pods_by_node.entry(pod.node()).or_default() += 1;
    }
    let name = format!("scheduling, {} nodes, {system}", arguments.nodes);
    report.record(&name, "Pods/s", rate);
    report.record(format!("{name}: creates alone"), "Pods/s", count as f64 / (created - started).as_secs_f64());
    report.record(format!("{name}: CPU per Pod"), "ms", cpu * 1e3 / count as f64);
    report.record(format!("{name}: most Pods on one node"), "", pods_by_node.into_values().max().unwrap_or(0).into());
    Ok(rate)
}

/// Waits until the node lifecycle controller has seen that every new Node is Ready.
async fn untainted(cluster: &Cluster) -> Result<(), BenchError> {
    while cluster.get("/api/v1/nodes").await?.contains("node.kubernetes.io/not-ready") {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Creates Pods and waits until all are bound. Also returns the time at which the last one was created.
async fn schedule(cluster: &Cluster, app: &str, count: usize) -> Result<(Vec<PodSummary>, Instant), BenchError> {
    let path = core_path("pods");
    let selectors = format!("labelSelector=app%3D{app}&fieldSelector=spec.nodeName%21%3D");
    let watch = PodWatch::open(&cluster.client, &path, &selectors).await?;

    let create = async |number: usize| {
        let metadata = json!({"name": format!("{app}-{number}"), "labels": {"app": app}});
        let container = json!({"name": "c", "image": IMAGE, "resources": resources()});
        cluster.create(&path, &json!({"metadata": metadata, "spec": {"containers": [container]}})).await.map(drop)
    };
    let created = async {
        stream::iter(0..count).map(create).buffer_unordered(CONCURRENT_CREATES).try_collect::<()>().await?;
        Ok(Instant::now())
    };
    tokio::try_join!(watch.collect("scheduled Pods", count, |_| true), created)
}
