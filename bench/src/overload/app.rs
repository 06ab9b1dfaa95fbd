//! The throughput of an app at ten times its capacity.
//!
//! The app has half a core, 256Mi and a liveness probe with the default timeout of a second. Each request fills 8 MiB in a new
//! instance. Its capacity is the best rate of 2 to 64 clients that send back to back. Requests are then sent at ten times that rate,
//! without waiting for responses. Every second, three more clients stall: in a head, in an upload and in a download.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use serde_json::json;
use tokio::{io::AsyncWriteExt, net::TcpStream, task::JoinSet, time::interval};

use super::{OVERLOAD_FACTOR, failed};
use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    report::{Report, progress},
};

const APP: &str = "overloaded";
const IMAGE: &str = "coracle.local/probe-http:v1";
const PATH: &str = "/hog/8";
const STALLED_REQUESTS: [&str; 3] = [
    "GET / HTTP/1.1\r\nHost: app\r\nCookie: a",
    "POST /echo HTTP/1.1\r\nHost: app\r\nContent-Length: 100\r\n\r\na",
    "GET /bytes/8000000 HTTP/1.1\r\nHost: app\r\n\r\n",
];

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    progress("overload: the capacity of an app");
    cluster.import(&arguments.guest_named("probe-http"), IMAGE).await?;
    let probe = json!({"httpGet": {"port": arguments.port}, "periodSeconds": 1, "failureThreshold": 1});
    let workload = Workload::new(APP, IMAGE, arguments.port)
        .container("resources", json!({"limits": {"cpu": "500m", "memory": "256Mi"}}))
        .container("livenessProbe", probe);
    let address = cluster.serve(&workload).await?;

    let mut capacity = 0.0_f64;
    for clients in [2, 8, 64] {
        let duration = Duration::from_secs(arguments.load_seconds);
        capacity = capacity.max(load::run(address, || PATH.to_owned(), clients, duration).await?);
    }

    progress("overload: the app at ten times its capacity");
    let duration = Duration::from_secs(arguments.overload_seconds);
    let (outcomes, _stalled) =
        tokio::try_join!(send(address, OVERLOAD_FACTOR * capacity, duration), stall(address, duration))?;

    let pods = cluster.api::<Pod>().list(&ListParams::default()).await?;
    let statuses = pods.into_iter().filter_map(|pod| pod.status?.container_statuses).flatten();
    let restarts: i32 = statuses.map(|status| status.restart_count).sum();

    let rate = |count: usize| count as f64 / duration.as_secs_f64();
    report.record("App overload: capacity", "requests/s", capacity);
    report.record("App overload: offered load / capacity", "", rate(outcomes.sent) / capacity);
    report.record("App overload: served / capacity", "", rate(outcomes.served) / capacity);
    report.record_latencies("App overload: rejection", &outcomes.rejections);
    report.record("App overload: restarts", "", restarts.into());
    Ok(())
}

#[derive(Default)]
struct Outcomes {
    sent: usize,
    served: usize,
    /// The latencies of the 503 responses.
    rejections: Vec<Duration>,
}

/// Sends requests at `rate`, each on a new connection.
async fn send(address: SocketAddr, rate: f64, duration: Duration) -> Result<Outcomes, BenchError> {
    let started = Instant::now();
    let mut ticks = interval(Duration::from_millis(5));
    let mut requests = JoinSet::new();
    let mut outcomes = Outcomes::default();
    while started.elapsed() < duration {
        ticks.tick().await;
        while (outcomes.sent as f64) < rate * started.elapsed().as_secs_f64() {
            let sent_at = Instant::now();
            requests.spawn(async move { (load::get(address, PATH).await, sent_at.elapsed()) });
            outcomes.sent += 1;
        }

        while let Some(finished) = requests.try_join_next() {
            match finished.map_err(failed)? {
                (Ok(response), _) if response.status == 200 => outcomes.served += 1,
                (Ok(response), latency) if response.status == 503 => outcomes.rejections.push(latency),
                _ => {}
            }
        }
    }
    Ok(outcomes)
}

/// Returns the connections of the clients that have stalled.
async fn stall(address: SocketAddr, duration: Duration) -> Result<Vec<TcpStream>, BenchError> {
    let mut ticks = interval(Duration::from_secs(1));
    let mut connections = Vec::new();
    for _ in 0..duration.as_secs() {
        ticks.tick().await;
        for request in STALLED_REQUESTS {
            let mut connection = TcpStream::connect(address).await.map_err(failed)?;
            connection.write_all(request.as_bytes()).await.map_err(failed)?;
            connections.push(connection);
        }
    }
    Ok(connections)
}
