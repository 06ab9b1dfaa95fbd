//! End-to-end benchmarks of a cluster: latency, density and throughput as a client sees them.
//!
//! ```text
//! bench first-answer crash watch pods requests api keyvalue idle --kubeconfig data/admin.kubeconfig
//! bench start failover --coracle PATH
//! bench store --etcd-binary PATH [--members 3 --coracle PATH]
//! bench containers network --coracle PATH                  # as root
//! ```
//!
//! The benchmarks in the first line work against any cluster with a kubeconfig. Each run prints a table and saves a
//! JSON file that includes a description of the host, since results are not comparable without it.

mod api;
mod cluster;
mod containers;
mod crash;
mod error;
mod failover;
mod first_answer;
mod idle;
mod keyvalue;
mod load;
mod machine;
mod network;
mod pods;
mod processes;
mod report;
mod requests;
mod start;
mod store;
mod watch;

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, ValueEnum};

use crate::{cluster::Cluster, error::BenchError, report::Report};

/// A benchmark. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Benchmark {
    /// Time from applying a Deployment and a Service to the first 200 through the Service
    FirstAnswer,
    /// Time from a Wasm guest's crash to its next 200
    Crash,
    /// Time from the end of a Rust build under `coracle run --watch` to the new version's first response
    Watch,
    /// Time for many Pods to become Ready, and memory per Pod
    Pods,
    /// Requests per second through a Service, compared with `wasmtime serve`
    Requests,
    /// API creates, gets and lists per second
    Api,
    /// API latency while a guest writes to the key-value store as fast as it can
    Keyvalue,
    /// Memory and CPU usage of an idle cluster
    Idle,
    /// Time from `coracle up` on an empty data directory to a Ready node
    Start,
    /// Time from killing the leader of three servers to the next acknowledged write
    Failover,
    /// The store through its etcd API, compared with etcd (see `docs/performance.md`)
    Store,
    /// Linux containers through CRI, compared with containerd and crun (see `docs/performance.md`)
    Containers,
    /// Services and the ingress proxy, compared with plain DNAT and with nginx (see `docs/performance.md`)
    Network,
    /// Internal: runs the store and its etcd endpoint as the child process of `store`
    #[value(name = "store-door", hide = true)]
    StoreServer,
}

/// Benchmark a Kubernetes cluster
#[derive(Debug, Parser)]
#[command(name = "bench", version)]
struct Arguments {
    /// Benchmarks to run, in order
    #[arg(required = true)]
    measures: Vec<Benchmark>,
    /// Kubeconfig of the cluster under test
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Image of a `wasi:http` guest that is available to the cluster
    #[arg(long, default_value = "coracle.local/hello-http:v1", value_name = "REFERENCE")]
    image: String,
    /// Image of a `wasi:http` guest that traps on a request for /trap
    #[arg(long, default_value = "coracle.local/probe-http:v1", value_name = "REFERENCE")]
    crashing_image: String,
    /// Image of a Wasm command that serves HTTP and traps on a request for /trap
    #[arg(long, default_value = "coracle.local/probe-server:v1", value_name = "REFERENCE")]
    crashing_command_image: String,
    /// Image of the `probe-keyvalue` guest, for `keyvalue`
    #[arg(long, default_value = "coracle.local/probe-keyvalue:v1", value_name = "REFERENCE")]
    keyvalue_image: String,
    /// Port that the guests listen on
    #[arg(long, default_value_t = 8080, value_name = "PORT")]
    port: u16,
    /// Process name of the cluster's processes, for measuring memory and CPU
    #[arg(long, default_value = "coracle", value_name = "NAME")]
    process: String,
    /// Number of samples per latency measurement
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    rounds: usize,
    /// Number of Pods that `pods` starts
    #[arg(long, default_value_t = 1000, value_name = "COUNT")]
    pods: usize,
    /// Number of Pods that `containers` starts
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    containers: usize,
    /// Wasm component that `requests` runs in `wasmtime serve`, and `network` in its Pods
    #[arg(long, default_value = "wasm-examples/target/guests/hello-http.wasm", value_name = "FILE")]
    guest: PathBuf,
    /// Path to `wasmtime`, for `requests`
    #[arg(long, default_value = "wasmtime", value_name = "FILE")]
    wasmtime: PathBuf,
    /// Path to `coracle`, for `watch`, `start`, `failover`, `containers`, `network`, and `store` with several members
    #[arg(long, default_value = "coracle", value_name = "FILE")]
    coracle: PathBuf,
    /// Path to `nginx`, for `network`
    #[arg(long, default_value = ".tools/bin/nginx", value_name = "FILE")]
    nginx: PathBuf,
    /// Path to `etcd`, for `store`
    #[arg(long, default_value = ".tools/bin/etcd", value_name = "FILE")]
    etcd_binary: PathBuf,
    /// Directory for the temporary data of `store` and `containers`; selects the disk under test
    #[arg(long = "store-folder", id = "store_folder", default_value = ".", value_name = "DIR")]
    store_dir: PathBuf,
    /// Number of members in each cluster that `store` starts
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=7))]
    members: usize,
    /// Duration of each `store` workload, in seconds
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    store_seconds: u64,
    /// Directory for result files
    #[arg(long, default_value = "bench/results", value_name = "DIR")]
    results: PathBuf,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    match run(&arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report::print_error(&error);
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let mut report = Report::new(machine::describe());
    for measure in &arguments.measures {
        match measure {
            Benchmark::Start => {
                start::measure(arguments, &mut report).await?;
                continue;
            }
            Benchmark::Failover => {
                failover::measure(arguments, &mut report).await?;
                continue;
            }
            Benchmark::Store => {
                store::measure(arguments, &mut report).await?;
                continue;
            }
            Benchmark::Containers => {
                containers::measure(arguments, &mut report)?;
                continue;
            }
            Benchmark::Network => {
                network::measure(arguments, &mut report)?;
                continue;
            }
            Benchmark::StoreServer => return store::serve(&arguments.store_dir).await,
            _ => {}
        }

        let cluster = Cluster::connect(arguments).await?;
        match measure {
            Benchmark::FirstAnswer => first_answer::measure(arguments, &cluster, &mut report).await?,
            Benchmark::Crash => crash::measure(arguments, &cluster, &mut report).await?,
            Benchmark::Watch => watch::measure(arguments, &mut report).await?,
            Benchmark::Pods => pods::measure(arguments, &cluster, &mut report).await?,
            Benchmark::Requests => requests::measure(arguments, &cluster, &mut report).await?,
            Benchmark::Api => api::measure(arguments, &cluster, &mut report).await?,
            Benchmark::Keyvalue => keyvalue::measure(arguments, &cluster, &mut report).await?,
            Benchmark::Idle => idle::measure(arguments, &mut report).await?,
            Benchmark::Start
            | Benchmark::Failover
            | Benchmark::Store
            | Benchmark::Containers
            | Benchmark::Network
            | Benchmark::StoreServer => {}
        }

        cluster.clean_up().await?;
    }

    report.print();
    report.save(&arguments.results)
}
