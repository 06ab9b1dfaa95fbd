//! `bench control-plane`: one server with many simulated nodes, which starts many Pods.
//!
//! One `coracle server`, with a store quota of 8 GiB, starts 100,000 Pods (`--control-plane-pods`) in Deployments of
//! 100 on 1,000 simulated nodes. Each node has its own connections, impersonates its node identity, watches its Pods,
//! renews its Lease, and patches each new Pod's status to Ready once. Unlike a kubelet, it requests no tokens, records
//! no Events and watches no Services.
//!
//! The time runs until the last status patch is acknowledged. A client samples the latency of a get and a patch every
//! 100 ms, and of a list of one node's Pods every second, while the Pods start and for 20 idle seconds.
//!
//! Before that, [`agent_traffic`] measures the watch traffic of a real node.

mod agent_traffic;
mod nodes;
pub mod scheduling;

use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use serde_json::{Value, json};

pub use self::nodes::RaisedFileLimit;
use self::nodes::{IMAGE, Nodes, PODS_PER_NODE};
use crate::{
    Arguments,
    cluster::{self, Cluster, Workload, core_path},
    error::BenchError,
    idle,
    report::{Report, progress},
    testbed::{Role, with_testbed},
};

const PODS_PER_DEPLOYMENT: usize = 100;
const CONCURRENT_CREATES: usize = 4;
/// 8 GiB, the largest quota that etcd recommends. The default does not hold 100,000 Pods with their history.
const STORE_QUOTA: &str = "8589934592";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    check_capacity(arguments, arguments.control_plane_pods)?;
    agent_traffic::measure(arguments, report)?;
    with_testbed(arguments, async |testbed| {
        let work = async |cluster: &Cluster| measure_on(arguments, cluster, report).await;
        testbed.run(Role::Server, &["--store-quota", STORE_QUOTA], work).await
    })
}

fn check_capacity(arguments: &Arguments, pods: usize) -> Result<(), BenchError> {
    if pods <= arguments.nodes * PODS_PER_NODE {
        return Ok(());
    }
    Err(BenchError::Other(format!(
        "{pods} Pods do not fit on {} nodes of {PODS_PER_NODE}; raise --nodes",
        arguments.nodes
    )))
}

/// The resources of a simulated container.
fn resources() -> Value {
    json!({"requests": {"cpu": "100m", "memory": "128Mi"}})
}

async fn measure_on(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let count = arguments.control_plane_pods;
    let name = |what: &str| format!("{} nodes, {count} Pods: {what}", arguments.nodes);
    cluster.create(&core_path("configmaps"), &json!({"metadata": {"name": "probe"}})).await?;

    progress(&format!("control-plane: registering {} nodes", arguments.nodes));
    let started = Instant::now();
    let mut nodes = Nodes::register(cluster, arguments.nodes).await?;
    nodes.run_pods().await?;
    report.record(name("time to register the nodes"), "s", started.elapsed().as_secs_f64());
    let before = cluster.processes.settled_usage(arguments).await;
    report.record(name("memory without Pods (PSS)"), "MB", before.memory / 1e6);

    progress(&format!("control-plane: starting {count} Pods"));
    let started = Instant::now();
    let ready = nodes.ready_pods(count);
    let start_up = async { tokio::try_join!(deploy(arguments, cluster), ready).map(drop) };
    let latencies = nodes.during(probe_during(cluster, start_up)).await?;
    report.record(name("time to Ready"), "s", started.elapsed().as_secs_f64());
    report.record(name("CPU per Pod"), "ms", (cluster.processes.cpu() - before.cpu) * 1e3 / count as f64);
    latencies.record(report, &name("while Pods start"));

    progress("control-plane: idling");
    let after = cluster.processes.settled_usage(arguments).await;
    report.record(name("memory (PSS)"), "MB", after.memory / 1e6);
    report.record(name("memory per Pod"), "kB", (after.memory - before.memory) / 1e3 / count as f64);
    let idle_period = async {
        let share = cluster.processes.cpu_share(idle::short_period(arguments)).await;
        report.record(name("idle CPU"), "% of a core", share * 100.0);
        Ok(())
    };
    nodes.during(probe_during(cluster, idle_period)).await?.record(report, &name("idle"));

    let listed: Value = serde_json::from_str(&cluster.get("/api/v1/nodes").await?)?;
    let tainted = listed["items"].as_array().into_iter().flatten().filter(|node| node["spec"]["taints"][0].is_object());
    report.record(name("Nodes tainted as unhealthy"), "", tainted.count() as f64);
    report.record(name("429 responses"), "", cluster.throttled_requests().await?);
    Ok(())
}

async fn deploy(arguments: &Arguments, cluster: &Cluster) -> Result<(), BenchError> {
    let deploy_one = async |workload: Workload| cluster.deploy(&workload).await;
    let workloads = workloads(arguments, arguments.control_plane_pods);
    stream::iter(workloads).map(deploy_one).buffer_unordered(CONCURRENT_CREATES).try_collect().await
}

/// Divides `pods` simulated Pods into Deployments.
fn workloads(arguments: &Arguments, pods: usize) -> impl Iterator<Item = Workload> {
    (0..pods).step_by(PODS_PER_DEPLOYMENT).map(move |first_pod| {
        Workload::new(&format!("app-{}", first_pod / PODS_PER_DEPLOYMENT), IMAGE, arguments.port)
            .replicas(PODS_PER_DEPLOYMENT.min(pods - first_pod))
            .container("resources", resources())
    })
}

/// Latency samples of API requests.
#[derive(Default)]
struct Latencies {
    gets: Vec<Duration>,
    patches: Vec<Duration>,
    lists: Vec<Duration>,
}

impl Latencies {
    fn record(&self, report: &mut Report, phase: &str) {
        for (what, times) in [("get", &self.gets), ("patch", &self.patches), ("list of a node's Pods", &self.lists)] {
            report.record_latencies(format!("{phase}, API {what}"), times);
        }
    }
}

/// Samples the API's latency until `work` ends. The probe has a thread of its own, so that it does not queue behind the nodes.
async fn probe_during(
    cluster: &Cluster,
    work: impl Future<Output = Result<(), BenchError>>,
) -> Result<Latencies, BenchError> {
    let (running, stopped) = tokio::sync::oneshot::channel::<()>();
    let config = cluster.config.clone();
    let probe = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(BenchError::file("the async runtime"))?.block_on(probe(config, stopped))
    });

    work.await?;
    drop(running);
    probe.await.map_err(|error| BenchError::Other(format!("failed to probe the API: {error}")))?
}

async fn probe(config: kube::Config, mut stopped: tokio::sync::oneshot::Receiver<()>) -> Result<Latencies, BenchError> {
    let client = cluster::client(config)?;
    let timed = async |method: Method, path: &str, body: Option<&Value>| {
        let started = Instant::now();
        cluster::send(&client, method, path, body).await.map(|_| started.elapsed())
    };

    let mut latencies = Latencies::default();
    let object = core_path("configmaps/probe");
    for round in 0_u64.. {
        latencies.gets.push(timed(Method::GET, &object, None).await?);
        latencies
            .patches
            .push(timed(Method::PATCH, &object, Some(&json!({"data": {"round": round.to_string()}}))).await?);
        if round % 10 == 0 {
            latencies.lists.push(timed(Method::GET, "/api/v1/pods?fieldSelector=spec.nodeName%3Dnode-1", None).await?);
        }
        if tokio::time::timeout(PROBE_INTERVAL, &mut stopped).await.is_ok() {
            break;
        }
    }
    Ok(latencies)
}
