//! The test driver: forms a cluster, then runs rounds of workload, faults, recovery and checking.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{runtime::Runtime, sync::watch, time::timeout};

use crate::{
    check::{Stats, check},
    cluster::Cluster,
    faults::{Fault, FaultSpec, Nemesis, inject_randomly},
    history::History,
    pods, recovery,
    traffic::{Traffic, retrying::RetryingClients},
};

/// The number of servers in the cluster.
const SERVERS: usize = 3;
/// Maximum duration of a round's fault phase. It bounds the history, which stays in memory until it is checked.
const MAX_ROUND: Duration = Duration::from_secs(75);
/// Time allowed for tasks to stop at the end of a run.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of violations printed.
const MAX_SHOWN: usize = 8;

/// The configuration of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Path to the `coracle` binary.
    pub binary: PathBuf,
    /// A second `coracle` binary. Each server switches binaries whenever it restarts.
    pub next_binary: Option<PathBuf>,
    /// Path to `hello-http.wasm`, which the Pods run. Without it, no nodes join.
    pub guest: Option<PathBuf>,
    /// The number of agent nodes.
    pub nodes: usize,
    /// The fault schedule.
    pub plan: Plan,
    /// Seed for all random choices.
    pub seed: u64,
}

/// A fault schedule.
#[derive(Debug, Clone)]
pub enum Plan {
    /// Overlapping faults drawn at random from the list, for this total duration.
    Random(Vec<Fault>, Duration),
    /// Each fault on each server in turn, for this duration each.
    Each(Vec<Fault>, Duration),
    /// Two rolling restarts, which with two binaries are an upgrade and a downgrade. No request may fail for clients
    /// that retry like client-go.
    Rolling,
}

/// Totals of a successful run.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    /// Rounds completed.
    pub rounds: usize,
    /// Faults injected.
    pub faults: u64,
    /// Counts of what the checker verified.
    pub stats: Stats,
    /// The longest recovery time.
    pub recovery_time: Duration,
    /// Successful probes of Pods.
    pub pod_probes: u64,
    /// Successful requests by the retrying clients of a rolling restart.
    pub retrying_requests: u64,
}

/// The result of a failed run.
#[derive(Debug, Clone)]
pub struct RunFailure {
    /// Consistency violations and harness errors.
    pub violations: Vec<String>,
    /// The directory that holds the histories and logs.
    pub dir: PathBuf,
}

/// Prints a progress line. Unlike `println!`, it does not panic if stdout is closed.
pub fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Runs the test. Returns `None` if `interrupted` completes first. Must be called inside the sandbox
/// (`machines::namespaces`).
///
/// # Errors
/// Returns the violations and the directory with the histories and logs.
pub fn run(options: &Options, interrupted: impl Future<Output = ()>) -> Result<Option<Summary>, Box<RunFailure>> {
    let setup_failure = |error: io::Error| {
        Box::new(RunFailure {
            violations: vec![format!("failed to start the run: {error}")],
            dir: std::env::temp_dir(),
        })
    };
    let runtime = Runtime::new().map_err(setup_failure)?;
    let dir = tempfile::Builder::new().prefix("nemesis-").tempdir().map_err(setup_failure)?;
    let mut summary = Summary::default();
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run_in_dir(options, dir.path(), &mut summary) => Some(outcome),
            () = interrupted => None,
        }
    });

    // Running tasks still hold the cluster, whose disks are mounted under `dir`.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    match outcome {
        None => Ok(None),
        Some(Ok(())) => Ok(Some(summary)),
        Some(Err(violations)) => Err(Box::new(RunFailure { violations, dir: dir.keep() })),
    }
}

async fn run_in_dir(options: &Options, dir: &Path, summary: &mut Summary) -> Result<(), Vec<String>> {
    let single = |cause: String| vec![cause];
    let started = Instant::now();
    let versions = [&options.binary].into_iter().chain(&options.next_binary).cloned().collect();
    let cluster = Cluster::new(dir, versions, SERVERS + 1, options.nodes).map_err(single)?;
    let cluster = Arc::new(cluster);
    cluster.form(SERVERS).await.map_err(single)?;

    let mut prober = None;
    if let Some(guest) = options.guest.as_ref().filter(|_| options.nodes > 0) {
        let token = cluster.token(&[0], "agent").await.map_err(single)?;
        for agent in 0..options.nodes {
            cluster.start_agent(agent, Some(&token)).await.map_err(single)?;
        }
        prober = Some(pods::deploy(&cluster, guest, 2 * options.nodes).await.map_err(single)?);
    }

    print_line(&format!("cluster formed in {:.1} s", started.elapsed().as_secs_f64()));
    let nemesis = Arc::new(Nemesis::new(cluster.clone(), SERVERS));
    let mut random = StdRng::seed_from_u64(options.seed);
    let mut violations = Vec::new();
    let deadline = Instant::now() + total_duration(&options.plan);
    loop {
        summary.rounds += 1;
        let round = Round {
            number: summary.rounds,
            seed: random.random(),
            remaining: deadline.saturating_duration_since(Instant::now()),
        };
        violations.extend(round.run(options, &cluster, &nemesis, summary).await);
        let over = !matches!(options.plan, Plan::Random(..)) || Instant::now() + Duration::from_secs(5) > deadline;
        if over || !violations.is_empty() {
            break;
        }
    }

    if let Some(prober) = prober {
        let (pod_probes, failures) = prober.stop();
        summary.pod_probes = pod_probes;
        violations.extend(failures);
    }
    summary.faults = nemesis.injected();
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

fn total_duration(plan: &Plan) -> Duration {
    match plan {
        Plan::Random(_, total_duration) => *total_duration,
        Plan::Each(..) | Plan::Rolling => Duration::ZERO,
    }
}

/// One cycle of faults, recovery and checking, in its own Kubernetes namespace.
struct Round {
    number: usize,
    seed: u64,
    remaining: Duration,
}

impl Round {
    async fn run(
        &self,
        options: &Options,
        cluster: &Arc<Cluster>,
        nemesis: &Arc<Nemesis>,
        summary: &mut Summary,
    ) -> Vec<String> {
        let started = Instant::now();
        let faults_before = nemesis.injected();
        let namespace = format!("round-{}", self.number);
        let traffic = match Traffic::start(cluster.clone(), SERVERS, &namespace, self.seed).await {
            Ok(traffic) => traffic,
            Err(cause) => return vec![cause],
        };
        let mut violations = self.inject_faults(options, cluster, nemesis, &traffic, summary).await;
        let recovery_time = match recovery::heal(cluster, SERVERS).await {
            Ok(took) => took,
            Err(cause) => {
                violations.push(cause);
                Duration::ZERO
            }
        };

        let (history, missing) = traffic.end().await;
        violations.extend(missing);
        violations.extend(cluster.crashes().await);
        match recovery::compare_replicas(cluster, SERVERS).await {
            Ok((_, differences)) => violations.extend(differences),
            Err(cause) => violations.push(cause),
        }

        let elapsed = started.elapsed();
        let report = check(&history);
        violations.extend(report.violations);

        let stats = report.stats;
        print_line(&format!(
            "round {:<3} {:>3} faults  {:>6} requests ({} unknown, {} rejected)  {:>6} changes  {:>5} lists  {:>4} watches \
             ({} events, {} bookmarks)  {} leases  recovered in {:.1} s  {}  {:.0} s",
            self.number,
            nemesis.injected() - faults_before,
            stats.operations,
            stats.unknown,
            stats.rejected,
            stats.changes,
            stats.lists,
            stats.watches,
            stats.events,
            stats.bookmarks,
            stats.leases,
            recovery_time.as_secs_f64(),
            if violations.is_empty() { "ok" } else { "FAILED" },
            elapsed.as_secs_f64(),
        ));

        summary.recovery_time = summary.recovery_time.max(recovery_time);
        add(&mut summary.stats, &stats);
        if !violations.is_empty() {
            violations.extend(save_history(&history, &cluster.dir().join(format!("history-{}.jsonl", self.number))));
        }
        violations
    }

    async fn inject_faults(
        &self,
        options: &Options,
        cluster: &Arc<Cluster>,
        nemesis: &Arc<Nemesis>,
        traffic: &Traffic,
        summary: &mut Summary,
    ) -> Vec<String> {
        let (stop, stopping) = watch::channel(false);
        match &options.plan {
            Plan::Random(faults, _) => {
                let injection =
                    inject_randomly(nemesis.clone(), faults.clone(), self.seed, traffic.recorder().clone(), stopping);
                tokio::pin!(injection);
                match timeout(self.remaining.min(MAX_ROUND), &mut injection).await {
                    Ok(failures) => failures,
                    Err(_) => {
                        stop.send_replace(true);
                        injection.await
                    }
                }
            }
            Plan::Each(faults, duration) => self.inject_each(faults, *duration, cluster, nemesis, traffic).await,
            Plan::Rolling => {
                let clients = RetryingClients::start(cluster, SERVERS);
                let twice = [Fault::Restart, Fault::Restart];
                let mut failures = self.inject_each(&twice, Duration::ZERO, cluster, nemesis, traffic).await;
                let (succeeded, failed) = clients.end().await;
                summary.retrying_requests += succeeded;
                failures.extend(failed);
                failures
            }
        }
    }

    /// Injects each fault on each server in turn and waits for recovery after each. Stops if the cluster does not
    /// recover.
    async fn inject_each(
        &self,
        faults: &[Fault],
        duration: Duration,
        cluster: &Cluster,
        nemesis: &Nemesis,
        traffic: &Traffic,
    ) -> Vec<String> {
        let (_stop, mut stopping) = watch::channel(false);
        let mut failures = Vec::new();
        for fault in faults {
            for target in 0..SERVERS {
                let spec = FaultSpec { fault: *fault, target, duration, seed: self.seed };
                failures.extend(nemesis.inject(spec, traffic.recorder(), &mut stopping).await.err());
                match recovery::heal(cluster, SERVERS).await {
                    Ok(took) => {
                        print_line(&format!("{fault} s{}: recovered in {:.1} s", target + 1, took.as_secs_f64()))
                    }
                    Err(cause) => {
                        failures.push(format!("after {fault} on s{}: {cause}", target + 1));
                        return failures;
                    }
                }
            }
        }

        failures
    }
}

fn add(sum: &mut Stats, stats: &Stats) {
    sum.operations += stats.operations;
    sum.unknown += stats.unknown;
    sum.rejected += stats.rejected;
    sum.objects += stats.objects;
    sum.lists += stats.lists;
    sum.lists_compared += stats.lists_compared;
    sum.watches += stats.watches;
    sum.events += stats.events;
    sum.bookmarks += stats.bookmarks;
    sum.changes += stats.changes;
    sum.leases += stats.leases;
}

fn save_history(history: &History, path: &Path) -> Option<String> {
    history.write(path).err().map(|error| format!("failed to write the history to {}: {error}", path.display()))
}

impl Summary {
    /// Formats the summary for the terminal.
    pub fn text(&self) -> String {
        let Stats { operations, unknown, rejected, objects, lists, lists_compared, .. } = self.stats;
        let Stats { watches, events, bookmarks, changes, leases, .. } = self.stats;
        let retrying_requests = match self.retrying_requests {
            0 => String::new(),
            retrying_requests => format!("; {retrying_requests} requests by retrying clients, none failed"),
        };

        format!(
            "{} rounds, {} faults: {operations} requests ({unknown} indeterminate, {rejected} rejected) on {objects} objects \
             are linearizable;\n{lists} lists ({lists_compared} compared at their revision) and {watches} watches with {events} \
             events ({bookmarks} bookmarks) agree on {changes} changes;\n{leases} lease checks found no early expiry; \
             the slowest recovery took {:.1} s; {} Pod probes, none failed{retrying_requests}",
            self.rounds,
            self.faults,
            self.recovery_time.as_secs_f64(),
            self.pod_probes
        )
    }
}

impl RunFailure {
    /// Formats the first violations and the path to the histories and logs.
    pub fn text(&self) -> String {
        let shown: Vec<_> = self.violations.iter().take(MAX_SHOWN).map(|violation| format!("- {violation}")).collect();
        let more = self.violations.len().saturating_sub(MAX_SHOWN);
        let more = if more > 0 { format!("\n(and {more} more)") } else { String::new() };
        format!("{}{more}\nhistories and logs: {}", shown.join("\n"), self.dir.display())
    }
}
