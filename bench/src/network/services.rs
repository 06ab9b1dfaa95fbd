//! Traffic between two Linux Pods through one of 5,000 Services, and the time until a change of its endpoint takes effect.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::{
    core::v1::{Pod, Service},
    discovery::v1::EndpointSlice,
};
use kube::api::{Patch, PatchParams, PostParams};
use nemesis::machines::namespaces::Network;
use serde_json::json;

use super::{
    baseline::Baseline,
    tcp::{self, Server},
};
use crate::{
    cluster::{Cluster, from_json},
    deadline::DEADLINE,
    error::BenchError,
    report::{Better, Report, median, progress},
};

const SERVICES: usize = 5_000;
const CONCURRENT_CREATES: usize = 16;
/// The Service that carries the traffic.
const MEASURED: &str = "measured";
const SERVICE_PORT: u16 = 80;
/// The server Pod responds on each port with its index.
const SERVER_PORTS: [u16; 2] = [5001, 5002];
/// Many short rounds expose both datapaths to the same noise.
const ROUNDS: usize = 21;
const ROUND: Duration = Duration::from_millis(250);
const ENDPOINT_CHANGES: usize = 200;
/// The pause between probes, which leaves the CPUs to the cluster.
const PROBE_INTERVAL: Duration = Duration::from_micros(200);

type Load = fn(SocketAddr, Duration) -> io::Result<f64>;

/// The entrypoint of the Linux `image` sleeps.
pub async fn measure(cluster: &Cluster, image: &str, report: &mut Report) -> Result<(), BenchError> {
    let (client, _) = start_pod(cluster, image, "client").await?;
    let (server, server_ip) = start_pod(cluster, image, "server").await?;
    let client = Arc::new(client);
    let baseline = Baseline::new(SERVER_PORTS[0]).await?;
    let servers = [(&server, 0), (&server, 1), (&baseline.server, 0)]
        .map(|(network, id)| Server::start(network, SERVER_PORTS[usize::from(id)], id));
    let _servers = servers.into_iter().collect::<io::Result<Vec<_>>>().map_err(failed("start the servers"))?;

    progress(&format!("creating {SERVICES} Services"));
    let others = stream::iter(1..SERVICES).map(|number| create_service(cluster, format!("other-{number}"), server_ip));
    others.buffer_unordered(CONCURRENT_CREATES).try_collect::<Vec<_>>().await?;
    let service = create_service(cluster, MEASURED.to_owned(), server_ip).await?;
    wait_for_server(client.clone(), service, 0).await?;

    let mut delays = Vec::new();
    for id in [1, 0].into_iter().cycle().take(ENDPOINT_CHANGES) {
        let start = Instant::now();
        let (patched, reached) = tokio::join!(set_endpoint(cluster, id), wait_for_server(client.clone(), service, id));
        patched?;
        delays.push(reached? - start);
    }
    report.record_latencies(format!("endpoint change to first connection, {SERVICES} Services"), &delays);

    let loads: [(&str, &'static str, Better, Load); 3] = [
        ("TCP throughput", "Gbit/s", Better::Higher, tcp::throughput),
        ("TCP round trip", "µs", Better::Lower, tcp::round_trip),
        ("TCP connect and round trip", "µs", Better::Lower, tcp::connect_and_round_trip),
    ];
    for (what, unit, better, load) in loads {
        let paths = [(&*client, service), (&baseline.client, baseline.service)];
        let [pods, plain] = compare(load, paths).map_err(failed("generate load"))?;
        report.record(format!("{what}, Pod to Service"), unit, pods);
        report.record(format!("{what}, veth and DNAT"), unit, plain);
        report.record_ratio(format!("{what}, Service / veth"), better, pods / plain);
    }
    Ok(())
}

/// Alternates between the paths, and returns the median of each.
fn compare(load: Load, paths: [(&Network, SocketAddr); 2]) -> io::Result<[f64; 2]> {
    let mut results = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for ((client, target), results) in paths.into_iter().zip(&mut results) {
            results.push(tcp::inside(client, || load(target, ROUND))?);
        }
    }
    Ok(results.map(median))
}

/// Starts a Pod that only sleeps, and returns its network namespace and IP.
async fn start_pod(cluster: &Cluster, image: &str, name: &str) -> Result<(Network, IpAddr), BenchError> {
    // The variable identifies the Pod's process.
    let marker = format!("bench-{}-{name}", std::process::id());
    let container = json!({"name": "c", "image": image, "env": [{"name": "MARKER", "value": marker}]});
    let pod = from_json(json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    }))?;
    let pods = cluster.api::<Pod>();
    pods.create(&PostParams::default(), &pod).await?;
    cluster.ready(name, 1).await?;

    let has_marker = |pid: &u32| {
        let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split('\0').any(|variable| variable.strip_prefix("MARKER=") == Some(&marker))
    };
    let processes = fs::read_dir("/proc").map_err(BenchError::file("/proc"))?;
    let pid = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).find(has_marker);
    let network = pid.and_then(|pid| Network::of_process(pid).ok());
    let ip = pods.get(name).await?.status.and_then(|status| status.pod_ip?.parse().ok());
    network.zip(ip).ok_or_else(|| BenchError::Other(format!("failed to find the process and IP of Pod {name}")))
}

/// Creates a Service without a selector, whose one endpoint is the first port at `ip`.
async fn create_service(cluster: &Cluster, name: String, ip: IpAddr) -> Result<SocketAddr, BenchError> {
    let service = from_json(json!({"metadata": {"name": name}, "spec": {"ports": [{"port": SERVICE_PORT}]}}))?;
    let service = cluster.api::<Service>().create(&PostParams::default(), &service).await?;
    let slice = from_json(json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"name": "", "port": SERVER_PORTS[0]}], "endpoints": [{"addresses": [ip]}],
    }))?;
    cluster.api::<EndpointSlice>().create(&PostParams::default(), &slice).await?;

    let cluster_ip = service.spec.and_then(|spec| spec.cluster_ip?.parse().ok());
    let cluster_ip = cluster_ip.ok_or_else(|| BenchError::Other(format!("Service {name} has no cluster IP")))?;
    Ok(SocketAddr::new(cluster_ip, SERVICE_PORT))
}

async fn set_endpoint(cluster: &Cluster, id: u8) -> Result<(), BenchError> {
    let patch = Patch::Merge(json!({"ports": [{"name": "", "port": SERVER_PORTS[usize::from(id)]}]}));
    cluster.api::<EndpointSlice>().patch(MEASURED, &PatchParams::default(), &patch).await?;
    Ok(())
}

/// Returns the time at which a new connection to `service` first reached the server `id`.
async fn wait_for_server(client: Arc<Network>, service: SocketAddr, id: u8) -> Result<Instant, BenchError> {
    let probe = move || {
        let start = Instant::now();
        while tcp::server_id(service).ok() != Some(id) {
            if start.elapsed() > DEADLINE {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
        Ok(Instant::now())
    };
    let reached = tokio::task::spawn_blocking(move || tcp::inside(&client, probe)).await;
    reached.map_err(io::Error::from).flatten().map_err(failed("reach the Service's new endpoint"))
}

fn failed(action: &'static str) -> impl FnOnce(io::Error) -> BenchError {
    move |error| BenchError::Other(format!("failed to {action}: {error}"))
}
