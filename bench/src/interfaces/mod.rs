//! `bench interfaces`: outgoing HTTP, uploads, downloads, logging and blobs, each once on many small inputs and once on large ones.
//!
//! One client sends the requests in sequence. `wasmtime serve` runs the same guest, and writes its log to a file. It has no blobstore,
//! so the replicated blobstore has no peer. The outgoing requests go to a server in this process.

pub mod file_reads;
mod pair;

use std::net::SocketAddr;

use axum::{Router, routing::get};
use hyper::body::Bytes;
use tokio::net::TcpListener;

use self::pair::Pair;
use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    processes::{Cost, Processes},
    report::{Better, Report, progress},
    state,
    testbed::address_for_pods,
};

const SMALL_BYTES: usize = 1000;
const SMALL_COUNT: usize = 5000;
const LARGE_BYTES: usize = 50_000_000;
const LARGE_COUNT: usize = 4;
/// The number of lines, and their size.
const LOGS: [(usize, usize); 2] = [(200_000, 100), (2000, 50_000)];
/// The number of objects, and their size.
const BLOBS: [(usize, usize); 2] = [(500, SMALL_BYTES), (2, LARGE_BYTES)];

/// A request, and how often it is sent.
struct Case {
    name: String,
    path: String,
    body: Bytes,
    requests: usize,
    /// The length of a correct response.
    response_bytes: usize,
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let volume = arguments.temp_dir()?;
    let pair = Pair::start(arguments, cluster, volume.path()).await?;

    for case in cases(start_origin(cluster).await?) {
        let coracle = case.run(pair.pod, &cluster.processes).await?;
        let peer = case.run(pair.peer.address, &pair.peer.processes).await?;

        let name = |system: &str| format!("{}, {system}", case.name);
        coracle.record(report, &name("Coracle"));
        peer.record(report, &name(&pair.peer.title));
        report.record_ratio(name("Coracle / wasmtime: time"), Better::Lower, coracle.time / peer.time);
        report.record_ratio(name("Coracle / wasmtime: CPU"), Better::Lower, coracle.cpu / peer.cpu);
    }
    measure_blobs(arguments, cluster, report).await
}

fn cases(origin: SocketAddr) -> Vec<Case> {
    let mut cases = Vec::new();
    for (requests, bytes) in [(SMALL_COUNT, SMALL_BYTES), (LARGE_COUNT, LARGE_BYTES)] {
        let case = |what: &str, path: String, body: Bytes, response_bytes: usize| Case {
            name: format!("{requests} {what} of {bytes} B"),
            path,
            body,
            requests,
            response_bytes,
        };
        cases.push(case("downloads", format!("/bytes/{bytes}"), Bytes::new(), bytes));
        cases.push(case("uploads", "/length".to_owned(), vec![b'x'; bytes].into(), bytes.to_string().len()));
        let fetch = format!("/fetch-times/1/http/{origin}/{bytes}");
        cases.push(case("outgoing requests", fetch, Bytes::new(), "fetched\n".len()));
    }

    for (lines, bytes) in LOGS {
        let name = format!("{lines} log lines of {bytes} B");
        cases.push(Case::once(name, format!("/log-times/{lines}/{bytes}"), "logged\n".len()));
    }
    cases
}

/// Serves `/BYTES` for both sizes, until the benchmark's runtime ends.
async fn start_origin(cluster: &Cluster) -> Result<SocketAddr, BenchError> {
    let mut router = Router::new();
    for bytes in [SMALL_BYTES, LARGE_BYTES] {
        let body = Bytes::from(vec![b'x'; bytes]);
        router = router.route(&format!("/{bytes}"), get(async move || body));
    }

    let address = address_for_pods(cluster).await?;
    let listener = TcpListener::bind(address).await.map_err(BenchError::file(address.to_string()))?;
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(address)
}

async fn measure_blobs(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest_named("probe-state"), state::IMAGE).await?;
    let workload = Workload::new("blobs", state::IMAGE, arguments.port);
    let address = cluster.serve(&workload.annotation("coracle.dev/request-timeout-seconds", "0")).await?;
    cluster.processes.until_idle().await;

    for (count, bytes) in BLOBS {
        for (what, action) in [("writes", "put"), ("reads", "get")] {
            let name = format!("{count} blob {what} of {bytes} B");
            let case = Case::once(name, format!("/{action}-blobs/{count}/{bytes}"), 0);
            case.run(address, &cluster.processes).await?.record(report, &case.name);
        }
    }
    Ok(())
}

impl Case {
    fn once(name: String, path: String, response_bytes: usize) -> Self {
        Self { name, path, body: Bytes::new(), requests: 1, response_bytes }
    }

    async fn run(&self, address: SocketAddr, processes: &Processes) -> Result<Cost, BenchError> {
        let Self { name, path, body, requests, response_bytes } = self;
        progress(&format!("interfaces: {name} at {address}"));
        let (response, cost) = processes.cost_of(name, load::repeat(address, path, body, *requests)).await?;
        if response.len() != *response_bytes {
            let cause = format!("expected {response_bytes} bytes, got {}", response.len());
            return Err(BenchError::Other(format!("failed to verify {address}{path}: {cause}")));
        }
        Ok(cost)
    }
}
