//! End-to-end benchmarks: latency, density and throughput as a client sees them, beside peers that run on the same host.
//!
//! ```text
//! bench pods density api --coracle PATH        # each benchmark starts a cluster of its own
//! bench first-answer crash --kubeconfig FILE   # some also run against an existing cluster
//! ```
//!
//! `docs/internals/benchmarks.md` has the common rules. Each run prints a table and saves a JSON file that includes a description of the
//! host, since results are not comparable without it.
//!
//! # Bottlenecks
//!
//! | Figure | Main cost | Reducing it would need |
//! |---|---|---|
//! | Binary size | Instantiations of generics, and unwind tables. Only the `dist` profile has LTO, to limit the build time | Fewer features, or a panic that ends the process instead of one task |
//! | Idle memory | Mapped code, the heap, and relocated data, of which ASLR gives each process its own copy | Functions ordered by a profile, and so a second build |
//! | First response | Six synced writes in sequence: Deployment, ReplicaSet, Pod, binding, status and EndpointSlice | Controllers that act on uncommitted writes |
//! | Starting Pods | CPU in the server and the agent, with a flat profile | A batch API for Events, which Kubernetes lacks |
//! | Memory per Pod | The fixed size of k8s-openapi's structs, and the watch cache | Custom API types |
//! | Memory after deletions | Fragmentation: a few live objects keep each of mimalloc's pages resident | Separate heaps for long-lived objects |
//! | First deploy | Cranelift. wasmtime does not support its single-pass register allocator for untrusted code | Winch, which would expose a second compiler to guests |
//! | Requests with a new instance | Instantiation and page faults. Python also fills a function table, which wasmtime cannot do lazily for dynamically linked modules | A check that the kernel reports all dirty pages, so that wasmtime can reset them in place |
//! | Requests with reuse | wasmtime's support for concurrent calls, and Coracle's limits and accounting | A second engine for WASI 0.2, which would split the pool and the code cache |
//! | Requests with Service links | One call of the guest's `realloc` for each name and each value | A change to the canonical ABI |
//! | API creates | Raft's threads take a quarter of the CPU. Allocating, copying and comparing take a fifth | A typed handler for each kind instead of one for JSON trees, and so a larger binary |
//! | Concurrent SQLite commits | HTTP and a new instance, and then encrypting and storing each changed page in the Raft log and the keyspace | Replicating the changed bytes instead of whole pages |
//! | Bytes written by an import | Each page is in the Raft log and the keyspace, and each of those passes through RocksDB's WAL, a flush and compactions | Blob files, which the scrubber, erasure and snapshots do not support |
//! | Time of an import or a blob write | Copies of each part, and a page fault for each 4 KiB of them, because a server's allocator returns large buffers to the kernel at once | Buffers that the Raft log and RocksDB reuse, or a heap that fragments |
//! | A scan with `coracle sql` | The server looks up and decrypts each page, and sends it over TLS | Running SQL in the servers |
//! | Sequential key-value writes, and uncached reads | CPU in Raft, the agent's relay and the API's handler chain | A second path to the store, with its own authorization |

mod agent;
mod api;
mod api_probe;
mod arguments;
mod calls;
mod capacity;
mod certificates;
mod cluster;
mod command;
mod components;
mod containers;
mod control_plane;
mod crash;
mod crds;
mod deadline;
mod density;
mod disk;
mod error;
mod failover;
mod fairness;
mod first_answer;
mod fleet;
mod healing;
mod idle;
mod idle_site;
mod ingresses;
mod interfaces;
mod key_listing;
mod keyvalue;
mod languages;
mod live;
mod load;
mod machine;
mod mosquitto;
mod network;
mod overload;
mod peers;
mod plot;
mod pods;
mod probe;
mod processes;
mod report;
mod requests;
mod scale_from_zero;
mod size;
mod soak;
mod sql_import;
mod start;
mod state;
mod static_files;
mod store;
mod streams;
mod testbed;
mod triggers;
mod watch;
mod workers;
mod wrk;

use std::{
    panic::{self, AssertUnwindSafe},
    process::{self, ExitCode},
    time::Instant,
};

use nemesis::machines::namespaces;

use crate::{
    arguments::{Arguments, Benchmark},
    error::{BenchError, try_all},
    healing::sandbox,
    report::{Report, progress, stored_runs},
    testbed::{with_any_cluster, with_new_cluster},
};

fn main() -> ExitCode {
    let Err(error) = run_all(&Arguments::from_command_line()) else { return ExitCode::SUCCESS };
    progress(&format!("bench: {error}"));
    ExitCode::FAILURE
}

/// A failed benchmark neither stops the others nor loses their results. Those that need the sandbox run last.
fn run_all(arguments: &Arguments) -> Result<(), BenchError> {
    let in_sandbox = namespaces::inside();
    if in_sandbox && process::id() == 1 {
        return sandbox::exec_under_shell();
    }

    // Fails only if a provider is already installed.
    let _ = net_utils::tls::crypto_provider().install_default();

    let earlier_runs = stored_runs(&arguments.results);
    let mut report = match &arguments.append_to {
        Some(file) => Report::append_to(file)?,
        None => Report::new(machine::describe(&arguments.coracle), &arguments.results),
    };

    let (own, others): (Vec<Benchmark>, Vec<Benchmark>) =
        arguments.benchmarks.iter().copied().partition(|&benchmark| sandbox::is_needed(benchmark) == in_sandbox);
    let result = try_all(own, |benchmark| run_and_save(benchmark, arguments, &mut report));
    report.print();
    report.print_regressions(&earlier_runs);

    let sandboxed = if in_sandbox || others.is_empty() { Ok(()) } else { sandbox::run(report.file()) };
    try_all([result, sandboxed], std::convert::identity)
}

/// Prints the benchmark's error at once, and returns one that only names the benchmark.
fn run_and_save(benchmark: Benchmark, arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let started = Instant::now();
    let result = panic::catch_unwind(AssertUnwindSafe(|| run(benchmark, arguments, report)))
        .unwrap_or_else(|_| Err(BenchError::Other("the benchmark panicked".to_owned())));
    report.record_outcome(&benchmark.to_string(), started.elapsed(), result.as_ref().err());

    if let Err(error) = result.and(report.save()) {
        progress(&format!("bench: {benchmark}: {error}"));
        return Err(BenchError::Other(format!("failed to measure {benchmark}")));
    }
    progress(&format!("{benchmark}: finished in {} s", started.elapsed().as_secs()));
    Ok(())
}

fn run(benchmark: Benchmark, arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    match benchmark {
        Benchmark::FirstAnswer => first_answer::measure(arguments, report),
        Benchmark::Crash => with_any_cluster(arguments, async |c| crash::measure(arguments, c, report).await),
        Benchmark::Watch => with_any_cluster(arguments, async |c| watch::measure(arguments, c, report).await),
        Benchmark::Requests => requests::measure(arguments, report),
        Benchmark::Fairness => with_new_cluster(arguments, async |c| fairness::measure(arguments, c, report).await),
        Benchmark::StaticFiles => {
            with_new_cluster(arguments, async |c| static_files::measure(arguments, c, report).await)
        }
        Benchmark::Live => with_new_cluster(arguments, async |c| live::measure(arguments, c, report).await),
        Benchmark::Streams => with_new_cluster(arguments, async |c| streams::measure(arguments, c, report).await),
        Benchmark::Calls => with_any_cluster(arguments, async |c| calls::measure(arguments, c, report).await),
        Benchmark::Triggers => with_new_cluster(arguments, async |c| triggers::measure(arguments, c, report).await),
        Benchmark::Workers => with_new_cluster(arguments, async |c| workers::measure(arguments, c, report).await),
        Benchmark::ScaleFromZero => {
            with_any_cluster(arguments, async |c| scale_from_zero::measure(arguments, c, report).await)
        }
        Benchmark::Api => with_any_cluster(arguments, async |c| api::measure(arguments, c, report).await),
        Benchmark::Keyvalue => with_any_cluster(arguments, async |c| keyvalue::measure(arguments, c, report).await),
        Benchmark::Idle => idle::measure(arguments, report),
        Benchmark::Soak => soak::measure(arguments, report),
        Benchmark::Fleet => fleet::measure(arguments, report),
        Benchmark::IdleSite => idle_site::measure(arguments, report),
        Benchmark::Overload => with_new_cluster(arguments, async |c| overload::measure(arguments, c, report).await),
        Benchmark::Pods => pods::measure(arguments, report),
        Benchmark::Capacity => capacity::measure(arguments, report),
        Benchmark::Density => density::measure(arguments, report),
        Benchmark::Components => components::measure(arguments, report),
        Benchmark::Languages => languages::measure(arguments, report),
        Benchmark::State => state::measure(arguments, report),
        Benchmark::SqlImport => with_new_cluster(arguments, async |c| sql_import::measure(arguments, c, report).await),
        Benchmark::KeyListing => key_listing::measure(arguments, report),
        Benchmark::FileReads => {
            with_new_cluster(arguments, async |c| interfaces::file_reads::measure(arguments, c, report).await)
        }
        Benchmark::Interfaces => with_new_cluster(arguments, async |c| interfaces::measure(arguments, c, report).await),
        Benchmark::Ingresses => ingresses::measure(arguments, report),
        Benchmark::Scheduling => control_plane::scheduling::measure(arguments, report),
        Benchmark::ControlPlane => control_plane::measure(arguments, report),
        Benchmark::Crds => crds::measure(arguments, report),
        Benchmark::Network => network::measure(arguments, report),
        Benchmark::Healing => healing::measure(arguments, report),
        Benchmark::FalseAlarms => healing::false_alarms::measure(arguments, report),
        Benchmark::Size => block_on(size::measure(arguments, report)),
        Benchmark::Start => block_on(start::measure(arguments, report)),
        Benchmark::Failover => block_on(failover::measure(arguments, report)),
        Benchmark::Store => block_on(store::measure(arguments, report)),
        Benchmark::Containers => block_on(async { containers::measure(arguments, report) }),
        Benchmark::StoreServer => block_on(store::serve(&arguments.work_dir)),
        Benchmark::Plot => plot::write(arguments),
    }
}

/// Runs `benchmark` on a multi-threaded runtime in the host's network namespace.
fn block_on(benchmark: impl Future<Output = Result<(), BenchError>>) -> Result<(), BenchError> {
    tokio::runtime::Runtime::new().map_err(BenchError::file("the async runtime"))?.block_on(benchmark)
}
