//! The command line.

use std::{fmt, ops::RangeInclusive, path::PathBuf, time::Duration};

use clap::{
    CommandFactory, FromArgMatches, Parser, ValueEnum,
    builder::{PossibleValuesParser, RangedU64ValueParser, TypedValueParser},
    parser::ValueSource,
};
use nemesis::machines::namespaces;
use tempfile::TempDir;

use crate::{
    components::MAX_COMPONENTS,
    error::BenchError,
    healing::Scenario,
    languages::{self, Language},
    state::Part,
};

/// A benchmark. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Benchmark {
    /// Size of the stripped binary
    Size,
    /// Memory, CPU and disk writes of an idle cluster and an idle agent with one app each, compared with Kubernetes
    Idle,
    /// Block writes of idle servers, and the traffic of an idle agent with and without --metered
    IdleSite,
    /// Time and traffic of an edit on many sites, their idle cost, and a hub with thousands of simulated sites
    Fleet,
    /// Time from applying a Deployment and a Service to the first 200 through the Service, compared with Kubernetes
    FirstAnswer,
    /// Time from a Wasm guest's crash to its next 200
    Crash,
    /// Time for many Pods to become Ready, and the cost of each
    Pods,
    /// Time and memory of 1, 100 and as many Pods as fit, compared with a kubelet and containerd
    Capacity,
    /// A full node: many Pods with readiness probes, in many Services
    Density,
    /// Memory and file descriptors of each process over hundreds of rollouts and Jobs
    Soak,
    /// Memory and first-request latency of many different components on one node
    Components,
    /// Start time and memory of a further Wasm worker
    Workers,
    /// Requests per second to one Pod, compared with `wasmtime serve`, and the cost of Service variables
    Requests,
    /// Requests per second for a static site's files, compared with nginx
    StaticFiles,
    /// Requests to a replica without and with many idle event streams, and the memory of a stream
    Streams,
    /// Memory of idle WebSockets and deliveries to all of them, compared with Pushpin and a Node.js server
    Live,
    /// Deploy times and requests per second in Rust, JavaScript, Python and Go, compared with wasmtime and workerd
    Languages,
    /// Calls per second between two Wasm Pods, through memory and over TCP
    Calls,
    /// MQTT messages per second through a Wasm handler, beside a native subscriber
    Triggers,
    /// A Pod's latency and restarts beside a greedy Pod
    Fairness,
    /// Time from connecting to a Service with zero replicas to its response
    ScaleFromZero,
    /// API creates, gets and lists per second, compared with kube-apiserver
    Api,
    /// Pods scheduled per second on simulated nodes, compared with kube-scheduler
    Scheduling,
    /// Time, memory and API latency of a control plane with many simulated nodes and Pods
    ControlPlane,
    /// Throughput of an overloaded app, memory of slow lists, and latency of a node's Lease updates on an overloaded API server
    Overload,
    /// Memory of a server with hundreds of large CRDs, and after their deletion
    Crds,
    /// Time from the end of a Rust build under `coracle run --watch` to the new version's first response
    Watch,
    /// API latency while a guest writes to the key-value store as fast as it can
    Keyvalue,
    /// Replicated SQLite and key-value rates, compared with plain SQLite and with Valkey
    State,
    /// Bytes written for `coracle sql import`, and the time of a scan with `coracle sql`, compared with plain SQLite
    SqlImport,
    /// Time and CPU to list a key-value store's keys, at several sizes
    KeyListing,
    /// CPU time of a guest's file read, compared with `wasmtime serve`
    FileReads,
    /// Outgoing HTTP, uploads, logging and blobs on a small and a large input, compared with `wasmtime serve`
    Interfaces,
    /// CPU time for one more Service with its Ingress, beside few and beside many
    Ingresses,
    /// Time from `coracle up` on an empty data directory to a Ready node
    Start,
    /// Time from killing the leader of three servers to the next acknowledged write
    Failover,
    /// Failed requests and recovery times when one of three nodes fails, stops or is upgraded
    Healing,
    /// Pods that are replaced although no node fails, with CPU load, packet loss, delay and paused servers
    FalseAlarms,
    /// The store through its etcd API, compared with etcd
    Store,
    /// Linux containers through CRI, compared with containerd and crun
    Containers,
    /// Services and the ingress proxy, compared with plain DNAT and with nginx
    Network,
    /// Plots the newest result of `languages`, and the newest of `pods` that has several Pod counts
    Plot,
    /// Internal: runs the store and its etcd endpoint as the child process of `store`
    #[value(alias = "store-door", hide = true)]
    StoreServer,
}

impl fmt::Display for Benchmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// The datapath of the clusters that `bench` starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Datapath {
    /// In new network namespaces; needs root
    Kernel,
    /// On the host's loopback interface
    Userspace,
}

/// Benchmark Coracle. docs/internals/benchmarks.md describes the methods
#[derive(Debug, Parser)]
#[command(name = "bench", version, args_override_self = true)]
pub struct Arguments {
    /// Benchmarks to run, in order
    #[arg(required = true)]
    pub benchmarks: Vec<Benchmark>,
    /// Binary under test. With this flag and without --kubeconfig, every benchmark starts a cluster of its own
    #[arg(long, default_value = "coracle", value_name = "FILE")]
    pub coracle: PathBuf,
    /// Kubeconfig of an existing cluster to measure. Without --coracle, defaults to $KUBECONFIG or ~/.kube/config
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Whether the benchmarks that can measure an existing cluster do so.
    #[arg(skip)]
    pub use_existing_cluster: bool,
    /// Datapath of new clusters. Defaults to kernel as root, and to userspace otherwise
    #[arg(long)]
    pub datapath: Option<Datapath>,
    /// Directory for temporary data; selects the disk under test
    #[arg(long, alias = "store-folder", default_value = "/var/tmp", value_name = "DIR")]
    pub work_dir: PathBuf,
    /// Directory in which to keep the logs of clusters and peers
    #[arg(long, value_name = "DIR")]
    pub log_dir: Option<PathBuf>,
    /// Directory for result files
    #[arg(long, default_value = "bench/results", value_name = "DIR")]
    pub results: PathBuf,
    /// Internal: the result file that the sandboxed benchmarks add to
    #[arg(long, hide = true, value_name = "FILE")]
    pub append_to: Option<PathBuf>,
    /// Output of `plot` for `pods`
    #[arg(long, default_value = "docs/reference/pods.svg", value_name = "FILE")]
    pub plot: PathBuf,
    /// Output of `plot` for `languages`
    #[arg(long, default_value = "docs/reference/languages.svg", value_name = "FILE")]
    pub languages_plot: PathBuf,

    /// Number of samples per latency measurement. Defaults to 100 for `first-answer` and `density`, and otherwise to 20. In `state`
    /// and `languages`, the number of rounds of load per figure, by default 3. In `languages`, also of edits, by default 7
    #[arg(long, value_name = "COUNT", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    rounds: Option<usize>,
    /// Pod counts for `pods`
    #[arg(long, default_value = "100,1000,10000", value_delimiter = ',', value_name = "COUNT,...", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    pub pods: Vec<usize>,
    /// Number of Pods for `density` and the `runtime-crash` scenario, ten per Service, and the most for `capacity`
    #[arg(long, default_value_t = 10_000, value_name = "COUNT", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    pub density_pods: usize,
    /// Number of rollouts, of Jobs and of exec sessions for `soak`. It is rounded up to a multiple of 24
    #[arg(long, default_value_t = 360, value_name = "COUNT", value_parser = count(1..=1_000_000), help_heading = "Sizes")]
    pub soak_rounds: usize,
    /// Number of components for `components`
    #[arg(long, default_value_t = 1000, value_name = "COUNT", value_parser = count(1..=MAX_COMPONENTS), help_heading = "Sizes")]
    pub components: usize,
    /// Number of idle event streams for `streams`
    #[arg(long, default_value_t = 5000, value_name = "COUNT", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    pub streams: usize,
    /// Number of WebSockets for `live`
    #[arg(long, default_value_t = 10_000, value_name = "COUNT", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    pub sockets: usize,
    /// Key counts for `key-listing`, in ascending order
    #[arg(long, default_value = "70000,700000", value_delimiter = ',', value_name = "COUNT,...", value_parser = count(1..=10_000_000), help_heading = "Sizes")]
    pub keys: Vec<usize>,
    /// Ingress counts for `ingresses`, in ascending order
    #[arg(long, default_value = "200,2000", value_delimiter = ',', value_name = "COUNT,...", value_parser = count(1..=50_000), help_heading = "Sizes")]
    pub ingresses: Vec<usize>,
    /// Number of simulated nodes for `scheduling` and `control-plane`
    #[arg(long, default_value_t = 1000, value_name = "COUNT", value_parser = count(1..=4000), help_heading = "Sizes")]
    pub nodes: usize,
    /// Number of Pods for `scheduling`
    #[arg(long, default_value_t = 5000, value_name = "COUNT", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    pub scheduling_pods: usize,
    /// Number of Pods for `control-plane`; at most 110 per node
    #[arg(long, default_value_t = 100_000, value_name = "COUNT", value_parser = count(1..=u64::MAX), help_heading = "Sizes")]
    pub control_plane_pods: usize,
    /// Number of Pods for `containers`
    #[arg(long, default_value_t = 200, value_name = "COUNT", help_heading = "Sizes")]
    pub containers: usize,
    /// Number of members in each cluster that `store` starts
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = count(1..=7), help_heading = "Sizes")]
    pub members: usize,
    /// Duration of each `store` workload
    #[arg(long, default_value_t = 10, value_name = "SECONDS", help_heading = "Sizes")]
    pub store_seconds: u64,
    /// Duration of the load in `overload`. Its webhook calls time out after 30 s
    #[arg(long, default_value_t = 20, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=25), help_heading = "Sizes")]
    pub overload_seconds: u64,
    /// Idle connections in `overload`
    #[arg(long, default_value_t = 10_000, value_name = "COUNT", help_heading = "Sizes")]
    pub overload_connections: usize,
    /// Duration of each round of load in `api`, `requests`, `file-reads`, `static-files`, `streams`, `languages` and `calls`, and of the single reads in `state`
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=50), help_heading = "Sizes")]
    pub load_seconds: u64,
    /// Period over which `idle`, `idle-site` and `fleet` measure. `density` and `control-plane` use at most 20 s
    #[arg(long, default_value_t = 300, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Sizes")]
    pub idle_seconds: u64,
    /// Server counts for `idle-site`, each in a cluster of its own
    #[arg(long, default_value = "1,2,3", value_delimiter = ',', value_name = "COUNT,...", value_parser = clap::value_parser!(u16).range(1..=3), help_heading = "Sizes")]
    pub site_servers: Vec<u16>,
    /// Real sites in `fleet`
    #[arg(long, default_value_t = 100, value_name = "COUNT", help_heading = "Sizes")]
    pub sites: u8,
    /// Simulated sites in `fleet`
    #[arg(long, default_value_t = 5000, value_name = "COUNT", help_heading = "Sizes")]
    pub simulated_sites: usize,
    /// Time between a cluster becoming idle and the reading of its memory. A server needs up to 11 s to release the memory of a burst
    #[arg(long, default_value_t = 12, value_name = "SECONDS", help_heading = "Sizes")]
    pub settle_seconds: u64,
    /// Manifest that `crds` applies. Defaults to 408 generated CRDs
    #[arg(long, value_name = "FILE", help_heading = "Sizes")]
    pub crd_manifest: Option<PathBuf>,

    /// Projects of `languages`, each in a cluster of its own
    #[arg(
        long,
        default_value = "rust,javascript,python,go,guestbook,react-router,fastapi,javascript-linux,python-linux",
        value_delimiter = ',',
        value_name = "NAME,...",
        help_heading = "Languages"
    )]
    pub languages: Vec<Language>,
    /// Parts of `languages`
    #[arg(
        long,
        default_value = "deploy,requests,pause,instances",
        value_delimiter = ',',
        value_name = "NAME,...",
        help_heading = "Languages"
    )]
    pub language_parts: Vec<languages::Part>,
    /// Build cache that `languages` keeps across runs, instead of an empty one. The first build is then not reported
    #[arg(long, value_name = "DIR", help_heading = "Languages")]
    pub build_cache: Option<PathBuf>,

    /// Parts of `state`
    #[arg(
        long,
        default_value = "sqlite,keyvalue,api",
        value_delimiter = ',',
        value_name = "NAME,...",
        help_heading = "State"
    )]
    pub parts: Vec<Part>,
    /// Server counts for `state`, each in a cluster of its own
    #[arg(long, default_value = "1,3", value_delimiter = ',', value_name = "COUNT,...", value_parser = PossibleValuesParser::new(["1", "3", "5"]).try_map(|count| count.parse::<u16>()), help_heading = "State")]
    pub servers: Vec<u16>,
    /// Duration of each phase of load in `state`. Those of the part `api` take twice as long
    #[arg(long, default_value_t = 1000, value_name = "MILLISECONDS", value_parser = clap::value_parser!(u64).range(100..=60_000), help_heading = "State")]
    phase_ms: u64,
    /// Size of the database in the part `large`, and in `sql-import`. It must fit in the namespace's default quota of 2 GiB
    #[arg(long, default_value_t = 1024, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=1900), help_heading = "State")]
    pub database_mib: u32,

    /// Scenarios of `healing`. Defaults to all
    #[arg(long, value_delimiter = ',', value_name = "NAME,...", help_heading = "Faults")]
    pub scenarios: Vec<Scenario>,
    /// Output of the `plot` scenario
    #[arg(long, default_value = "docs/reference/healing.svg", value_name = "FILE", help_heading = "Faults")]
    pub healing_plot: PathBuf,
    /// Duration of `false-alarms`
    #[arg(long, default_value_t = 3600, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Faults")]
    pub false_alarm_seconds: u64,
    /// Delay between nodes in `false-alarms`, in each direction
    #[arg(long, default_value_t = 300, value_name = "MILLISECONDS", help_heading = "Faults")]
    pub delay_ms: u16,
    /// Do not saturate the CPUs in `false-alarms`
    #[arg(long, help_heading = "Faults")]
    pub no_cpu_load: bool,

    /// The `hello-http` component. The other guests are in the same directory
    #[arg(
        long,
        default_value = "wasm-examples/target/guests/hello-http.wasm",
        value_name = "FILE",
        help_heading = "Guests"
    )]
    pub guest: PathBuf,
    /// Image of a `wasi:http` guest. An existing cluster must have these images; a new one imports the guests under their names
    #[arg(long, default_value = "coracle.local/hello-http:v1", value_name = "REFERENCE", help_heading = "Guests")]
    pub image: String,
    /// Image of the `probe-http` guest, for `crash` and `calls`
    #[arg(long, default_value = "coracle.local/probe-http:v1", value_name = "REFERENCE", help_heading = "Guests")]
    pub crashing_image: String,
    /// Image of a Wasm command that serves HTTP and traps on a request for /trap
    #[arg(long, default_value = "coracle.local/probe-server:v1", value_name = "REFERENCE", help_heading = "Guests")]
    pub crashing_command_image: String,
    /// Image of the `probe-keyvalue` guest, for `keyvalue`
    #[arg(long, default_value = "coracle.local/probe-keyvalue:v1", value_name = "REFERENCE", help_heading = "Guests")]
    pub keyvalue_image: String,
    /// Port that the guests listen on
    #[arg(long, default_value_t = 8080, value_name = "PORT", help_heading = "Guests")]
    pub port: u16,
    /// Give the Pods of `density` environment variables for every Service (`enableServiceLinks`)
    #[arg(long, help_heading = "Guests")]
    pub service_links: bool,

    /// Process name of an existing cluster's processes, for measuring memory and CPU
    #[arg(long, default_value = "coracle", value_name = "NAME", help_heading = "Binaries")]
    pub process: String,
    /// Directory with the programs of Kubernetes' control plane and node, etcd, containerd and runc. The CNI plugins must be in ../lib/cni
    #[arg(long, default_value = ".tools/kubernetes/bin", value_name = "DIR", help_heading = "Binaries")]
    pub kubernetes_dir: PathBuf,
    /// Path to runwasi's `containerd-shim-wasmtime-v1`. Without it, the Pods of the Kubernetes node are Linux containers
    #[arg(long, value_name = "FILE", help_heading = "Binaries")]
    pub runwasi: Option<PathBuf>,
    /// Path to `kubectl`, for `density`, `crds`, `fleet` and `soak`
    #[arg(long, default_value = ".tools/bin/kubectl", value_name = "FILE", help_heading = "Binaries")]
    pub kubectl: PathBuf,
    /// Path to `wasmtime`. Defaults to .tools/bin/wasmtime if it exists, and otherwise to the one in $PATH
    #[arg(long, value_name = "FILE", help_heading = "Binaries")]
    wasmtime: Option<PathBuf>,
    /// Path to `workerd`, for `languages`
    #[arg(long, default_value = ".tools/bin/workerd", value_name = "FILE", help_heading = "Binaries")]
    pub workerd: PathBuf,
    /// Path to `esbuild`, which bundles the app for workerd
    #[arg(long, default_value = ".tools/bin/esbuild", value_name = "FILE", help_heading = "Binaries")]
    pub esbuild: PathBuf,
    /// Path to a `gunicorn` that can import Flask, for `languages`. A `uvicorn` with FastAPI must be beside it
    #[arg(long, default_value = ".tools/gunicorn/bin/gunicorn", value_name = "FILE", help_heading = "Binaries")]
    pub gunicorn: PathBuf,
    /// Path to `nginx`, for `network` and `static-files`
    #[arg(long, default_value = ".tools/bin/nginx", value_name = "FILE", help_heading = "Binaries")]
    pub nginx: PathBuf,
    /// Path to `valkey-server`, for `state`
    #[arg(long, default_value = ".tools/bin/valkey-server", value_name = "FILE", help_heading = "Binaries")]
    pub valkey: PathBuf,
    /// Path to `postgres`, for `state`. `initdb` must be beside it
    #[arg(long, default_value = ".tools/bin/postgres", value_name = "FILE", help_heading = "Binaries")]
    pub postgres: PathBuf,
    /// Path to `etcd`, for `store`
    #[arg(long, default_value = ".tools/bin/etcd", value_name = "FILE", help_heading = "Binaries")]
    pub etcd_binary: PathBuf,
}

fn count(range: RangeInclusive<u64>) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(range)
}

impl Arguments {
    /// Parses the process's arguments, and exits if they are invalid.
    pub fn from_command_line() -> Self {
        let matches = Self::command().get_matches();
        let mut arguments = Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        arguments.use_existing_cluster =
            arguments.kubeconfig.is_some() || matches.value_source("coracle") == Some(ValueSource::DefaultValue);
        arguments
    }

    /// Whether new clusters have the kernel datapath, and so network namespaces of their own.
    pub fn has_kernel_datapath(&self) -> bool {
        self.datapath.map_or_else(namespaces::is_root, |datapath| datapath == Datapath::Kernel)
    }

    /// The number of latency samples.
    pub fn rounds(&self) -> usize {
        self.rounds_or(20)
    }

    /// Like [`Self::rounds`], with another default.
    pub fn rounds_or(&self, default: usize) -> usize {
        self.rounds.unwrap_or(default)
    }

    /// The number of samples for a latency whose p99 matters.
    pub fn tail_rounds(&self) -> usize {
        self.rounds.unwrap_or(100)
    }

    /// The number of rounds of load per figure in `state` and `languages`.
    pub fn load_rounds(&self) -> usize {
        self.rounds.unwrap_or(3)
    }

    /// The number of edits per project in `languages`.
    pub fn edit_rounds(&self) -> usize {
        self.rounds.unwrap_or(7)
    }

    /// The duration of a phase in `state`.
    pub fn phase(&self) -> Duration {
        Duration::from_millis(self.phase_ms)
    }

    pub fn wasmtime(&self) -> PathBuf {
        let installed = || Some(PathBuf::from(".tools/bin/wasmtime")).filter(|path| path.exists());
        self.wasmtime.clone().or_else(installed).unwrap_or_else(|| "wasmtime".into())
    }

    /// The file of the guest `name`, next to `--guest`.
    pub fn guest_named(&self, name: &str) -> PathBuf {
        self.guest.with_file_name(format!("{name}.wasm"))
    }

    /// Creates a directory under `--work-dir`, which is removed on drop.
    pub fn temp_dir(&self) -> Result<TempDir, BenchError> {
        tempfile::Builder::new().prefix("bench-").tempdir_in(&self.work_dir).map_err(BenchError::file(&self.work_dir))
    }
}
