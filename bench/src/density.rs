//! `bench density`: a node with many probed Pods in many Services, while it idles, after its runtime is killed, and after they are deleted.
//!
//! 10,000 Pods (`--density-pods`) run in Deployments of ten, each with a Service. Every Pod has an HTTP readiness probe
//! with the default period of 10 s. The Pods set `enableServiceLinks: false`, since 1,000 Services would give each
//! 7,000 environment variables; `--service-links` keeps the Kubernetes default. The benchmark then measures, in order:
//!
//! 1. Memory, and CPU over 20 idle seconds.
//! 2. One request to every Pod IP, 16 at a time, which must return that Pod's name, and one to every Service.
//! 3. `kubectl get pods`, three times.
//! 4. `first-answer`, with the Pods present.
//! 5. The time from SIGKILL of the runtime until step 2 has succeeded again. It includes the time of those requests.
//! 6. Memory 25 s after the namespace is deleted, compared with the memory before the first Pod.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::Signal;
use serde_json::json;
use tokio::process::Command;

use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE, PodSummary, Workload, core_path},
    command,
    deadline::with_deadline,
    error::BenchError,
    first_answer, idle, load,
    report::{Report, progress},
    testbed::with_new_cluster,
};

const APP: &str = "dense";
const PODS_PER_SERVICE: usize = 10;
const CONCURRENCY: usize = 16;
const KUBECTL_RUNS: usize = 3;
/// The pause before a failed request is repeated, which leaves the CPU to the recovering node.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// After this many failed requests, a Pod's IP is read again.
const RETRIES_PER_IP: usize = 50;
/// The agent restarts a runtime without backoff once it has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_new_cluster(arguments, async |cluster| measure_on(arguments, cluster, report).await)
}

async fn measure_on(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let count = arguments.density_pods;
    let name = |what: &str| format!("density, {count} Pods: {what}");
    cluster.import(&arguments.guest, &arguments.image).await?;
    let empty = cluster.processes.settled_usage(arguments).await;
    report.record(name("memory before (PSS)"), "MB", empty.memory / 1e6);

    progress(&format!("density: starting {count} Pods"));
    let started = Instant::now();
    let (services, pods) = tokio::try_join!(deploy(arguments, cluster), cluster.ready(APP, count))?;
    report.record(name("time to Ready"), "s", started.elapsed().as_secs_f64());

    progress("density: idling");
    let full = cluster.processes.settled_usage(arguments).await;
    report.record(name("memory (PSS)"), "MB", full.memory / 1e6);
    report.record(name("memory per Pod"), "kB", (full.memory - empty.memory) / 1e3 / count as f64);
    let idle_cpu = cluster.processes.cpu_share(idle::short_period(arguments)).await;
    report.record(name("idle CPU"), "% of a core", idle_cpu * 100.0);

    progress("density: sending a request to every Pod and Service");
    let started = Instant::now();
    let failed = request_pods(cluster, &pods, arguments.port).await?;
    report.record(name("one request to every Pod"), "s", started.elapsed().as_secs_f64());
    report.record(name("Pods that failed their first request"), "", failed as f64);
    request_services(&services).await?;

    report.record_latencies(name("kubectl get pods"), &list_with_kubectl(arguments, cluster, count).await?);
    let workload =
        |name: &str| Workload::new(name, &arguments.image, arguments.port).service_links(arguments.service_links);
    let times = first_answer::sample(cluster, arguments.tail_rounds(), workload).await?;
    report.record_latencies(name("apply to first response"), &times);

    cluster.processes.until_idle().await;
    progress("density: killing the runtime");
    let killed = kill_runtime(cluster)?;
    request_pods(cluster, &pods, arguments.port).await?;
    report.record(name("runtime killed to a response from every Pod"), "s", killed.elapsed().as_secs_f64());
    request_services(&services).await?;
    report.record(name("runtime killed to a response from every Service"), "s", killed.elapsed().as_secs_f64());
    cluster.processes.until_idle().await;
    cluster.ready(APP, count).await?;

    progress(&format!("density: deleting; {}", cluster.processes));
    let started = Instant::now();
    cluster.delete_namespace().await?;
    report.record(name("time to delete"), "s", started.elapsed().as_secs_f64());
    tokio::time::sleep(idle::short_period(arguments)).await;
    let after = cluster.processes.settled_usage(arguments).await;
    report.record(name("memory after deletion, above the start"), "MB", (after.memory - empty.memory) / 1e6);
    let runtime_memory = after.runtime_memory - empty.runtime_memory;
    report.record(name("memory after deletion, above the start, runtime only"), "MB", runtime_memory / 1e6);
    report.record(name("429 responses"), "", cluster.throttled_requests().await?);
    Ok(())
}

/// Repeats only the crash of the runtime, for `bench healing`.
pub async fn measure_crashes(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let count = arguments.density_pods;
    let name = |what: &str| format!("runtime-crash, {count} Pods: {what}");
    cluster.import(&arguments.guest, &arguments.image).await?;
    tokio::try_join!(deploy(arguments, cluster), cluster.ready(APP, count))?;

    let mut baselines = Vec::new();
    let mut outages = Vec::new();
    let mut recoveries = Vec::new();
    for round in 1..=arguments.rounds() {
        tokio::time::sleep(STABLE_UPTIME).await;
        let pods = cluster.ready(APP, count).await?;
        let started = Instant::now();
        request_pods(cluster, &pods, arguments.port).await?;
        baselines.push(started.elapsed().as_secs_f64());

        let killed = kill_runtime(cluster)?;
        // Requests to all Pods take longer than the outage itself.
        request_pods(cluster, pods.iter().step_by(100), arguments.port).await?;
        outages.push(killed.elapsed().as_secs_f64());
        request_pods(cluster, &pods, arguments.port).await?;
        let seconds = killed.elapsed().as_secs_f64();
        progress(&format!("runtime-crash: round {round}: {seconds:.2} s"));
        recoveries.push(seconds);
    }

    report.record_rounds(name("every 100th Pod has responded after"), "s", &outages);
    report.record_rounds(name("every Pod has responded after"), "s", &recoveries);
    report.record_rounds(name("the same requests without a crash"), "s", &baselines);
    Ok(())
}

/// Returns the time of the signal.
fn kill_runtime(cluster: &Cluster) -> Result<Instant, BenchError> {
    let runtime =
        cluster.processes.runtime().ok_or_else(|| BenchError::Other("failed to find the runtime".to_owned()))?;
    let workers = cluster.processes.workers();
    let killed = Instant::now();
    command::signal(runtime, Signal::KILL)?;
    for worker in workers {
        // It would otherwise respond for a moment longer. It may have exited already.
        let _ = command::signal(worker, Signal::KILL);
    }
    Ok(killed)
}

/// Creates the Deployments and their Services, and returns the Services' addresses.
async fn deploy(arguments: &Arguments, cluster: &Cluster) -> Result<Vec<SocketAddr>, BenchError> {
    let deploy_one = async |first_pod: usize| {
        let workload =
            Workload::new(&format!("{APP}-{}", first_pod / PODS_PER_SERVICE), &arguments.image, arguments.port)
                .app(APP)
                .replicas(PODS_PER_SERVICE.min(arguments.density_pods - first_pod))
                .service_links(arguments.service_links)
                .container(
                    "env",
                    json!([{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]),
                )
                .container("readinessProbe", json!({"httpGet": {"path": "/healthz", "port": arguments.port}}));
        cluster.deploy_with_cluster_ip(&workload).await
    };
    let first_pods = (0..arguments.density_pods).step_by(PODS_PER_SERVICE);
    stream::iter(first_pods).map(deploy_one).buffer_unordered(CONCURRENCY).try_collect().await
}

/// Waits until every Pod has responded with its own name, and returns how many needed more than one request.
async fn request_pods(
    cluster: &Cluster,
    pods: impl IntoIterator<Item = &PodSummary>,
    port: u16,
) -> Result<usize, BenchError> {
    let request = async |pod: &PodSummary| {
        let mut ip = pod.ip()?;
        let mut failures = 0;
        let served = async {
            let is_own = |response: load::Response| response.is_ok_with(&format!(" {}\n", pod.name()));
            while !load::get(SocketAddr::new(ip, port), "/").await.is_ok_and(is_own) {
                failures += 1;
                tokio::time::sleep(RETRY_INTERVAL).await;
                if failures % RETRIES_PER_IP == 0 {
                    let current = cluster.get(&core_path(&format!("pods/{}", pod.name()))).await?;
                    ip = serde_json::from_str::<PodSummary>(&current)?.ip().unwrap_or(ip);
                }
            }
            Ok(usize::from(failures > 0))
        };
        with_deadline(&format!("a response from Pod {}", pod.name()), served).await
    };
    let requests = stream::iter(pods).map(request).buffer_unordered(CONCURRENCY);
    requests.try_fold(0, async |sum, failed| Ok(sum + failed)).await
}

async fn request_services(services: &[SocketAddr]) -> Result<(), BenchError> {
    let requests = stream::iter(services).map(|&service| load::until_ok_every(RETRY_INTERVAL, service, "/"));
    requests.buffer_unordered(CONCURRENCY).try_collect().await
}

async fn list_with_kubectl(
    arguments: &Arguments,
    cluster: &Cluster,
    count: usize,
) -> Result<Vec<Duration>, BenchError> {
    let cache = arguments.temp_dir()?;
    let mut kubectl = Command::new(&arguments.kubectl);
    kubectl.args(["get", "pods", "--no-headers", "--namespace", NAMESPACE, "--cache-dir"]).arg(cache.path());
    kubectl.arg("--kubeconfig").args(&cluster.kubeconfig);

    let mut times = Vec::new();
    for _ in 0..KUBECTL_RUNS {
        let started = Instant::now();
        let rows = command::output(&mut kubectl).await?.lines().count();
        times.push(started.elapsed());
        if rows != count {
            return Err(BenchError::Other(format!("kubectl listed {rows} Pods instead of {count}")));
        }
    }
    Ok(times)
}
