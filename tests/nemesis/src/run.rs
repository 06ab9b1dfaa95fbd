//! The test driver: forms a cluster, then runs rounds of workload, faults, recovery and checking.
//!
//! A round injects overlapping faults for 75 s. Recovery, two failovers of the bank and each outage follow. No process may exit by
//! itself, except an agent that starts on a full disk.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    runtime::Runtime,
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    bank::{Bank, Failover, Load},
    check::check,
    cluster::{Cluster, ClusterError, Host},
    faults::{Fault, FaultSpec, Nemesis, inject_randomly},
    history::History,
    messages::Messages,
    outage::{Outage, Site},
    pods::Workload,
    recovery,
    summary::Summary,
    traffic::{Traffic, retrying::RetryingClients},
};

/// The number of servers in the cluster.
const SERVERS: usize = 3;
/// Maximum duration of a round's fault phase. It bounds the history, which stays in memory until it is checked.
const MAX_ROUND: Duration = Duration::from_secs(75);
/// No further round starts if less time than this remains.
const MIN_ROUND: Duration = Duration::from_secs(5);
/// Maximum duration of the loss of the quorum in a run with [`Messages`]. It lasts for at most a sixth of the run.
const MAX_QUORUM_LOSS: Duration = Duration::from_secs(600);
/// Time allowed for tasks to stop at the end of a run.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of violations printed.
const MAX_SHOWN: usize = 8;
/// The share of the bank's transfers that write over 1 MiB.
const LARGE_TRANSFER_SHARE: f64 = 0.005;

/// The configuration of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Path to the `coracle` binary.
    pub binary: PathBuf,
    /// A second `coracle` binary. Each server switches binaries whenever it restarts.
    pub next_binary: Option<PathBuf>,
    /// The directory with the guests that the Pods run.
    pub guests: PathBuf,
    /// Whether the servers are whole nodes, which run `coracle up`.
    pub whole_nodes: bool,
    /// The number of further nodes, which run only an agent.
    pub agents: usize,
    /// The fault schedule.
    pub plan: Plan,
    /// The outages at the end of each round.
    pub outages: Vec<Outage>,
    /// Whether the nodes run the [`Bank`].
    pub has_bank: bool,
    /// Path to Mosquitto, if the nodes run the [`Messages`] workload. It excludes the bank.
    pub mosquitto: Option<PathBuf>,
    /// The number of the bank's [`Failover`]s in each round. The kinds take turns.
    pub failovers: usize,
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
    let single = |error: ClusterError| vec![error.to_string()];
    let started = Instant::now();
    let versions = [&options.binary].into_iter().chain(&options.next_binary).cloned().collect();
    let cluster = Cluster::new(dir, versions, SERVERS + 1, options.agents).map_err(single)?;
    let cluster = Arc::new(cluster.with_server_nodes(if options.whole_nodes { SERVERS } else { 0 }));
    cluster.form(SERVERS).await.map_err(single)?;

    let violations = match add_nodes(options, &cluster).await {
        Ok(Workloads { workload, bank, messages }) => {
            print_line(&format!("cluster formed in {:.1} s", started.elapsed().as_secs_f64()));
            summary.nodes = cluster.nodes().len();
            let nemesis = Arc::new(Nemesis::new(cluster.clone(), SERVERS, messages.is_some()));
            let mut run = Run { options, cluster: &cluster, nemesis, workload, bank, messages, summary };
            tokio::select! {
                violations = run.rounds() => violations,
                Err(error) = cluster.supervise() => single(error),
            }
        }
        Err(cause) => vec![cause],
    };

    if violations.is_empty() {
        return Ok(());
    }
    cluster.save_diagnostics().await;
    Err(violations)
}

#[derive(Default)]
struct Workloads {
    workload: Option<Workload>,
    bank: Option<Arc<Bank>>,
    messages: Option<Arc<Messages>>,
}

/// Joins the agents, and deploys the Pods if the cluster then has nodes.
async fn add_nodes(options: &Options, cluster: &Arc<Cluster>) -> Result<Workloads, String> {
    if cluster.nodes().is_empty() {
        return Ok(Workloads::default());
    }

    let token = cluster.token(&[0], "agent").await?;
    for agent in 0..options.agents {
        cluster.start_agent(agent, Some(&token)).await?;
    }
    let workload = Workload::deploy(cluster.clone(), &options.guests).await?;

    let mut workloads = Workloads { workload: Some(workload), ..Workloads::default() };
    if let Some(mosquitto) = &options.mosquitto {
        workloads.messages = Some(Arc::new(Messages::deploy(cluster.clone(), &options.guests, mosquitto).await?));
    } else if options.has_bank {
        let bank = Bank::deploy(cluster.clone(), &options.guests).await?;
        bank.create().await?;
        workloads.bank = Some(bank);
    }
    Ok(workloads)
}

fn total_duration(plan: &Plan) -> Duration {
    match plan {
        Plan::Random(_, total_duration) => *total_duration,
        Plan::Each(..) | Plan::Rolling => Duration::ZERO,
    }
}

/// A formed cluster and the progress of the test on it.
struct Run<'a> {
    options: &'a Options,
    cluster: &'a Arc<Cluster>,
    nemesis: Arc<Nemesis>,
    workload: Option<Workload>,
    bank: Option<Arc<Bank>>,
    messages: Option<Arc<Messages>>,
    summary: &'a mut Summary,
}

/// One cycle of faults, recovery, outages and checking, in its own Kubernetes namespace.
struct Round {
    number: usize,
    seed: u64,
    started: Instant,
    remaining: Duration,
}

impl Run<'_> {
    /// Runs rounds until the plan is complete or one has violations, and returns those.
    async fn rounds(&mut self) -> Vec<String> {
        let mut random = StdRng::seed_from_u64(self.options.seed);
        let total = total_duration(&self.options.plan);
        let deadline = Instant::now() + total;
        let mut quorum_loss = self.messages.is_some().then_some(MAX_QUORUM_LOSS.min(total / 6));
        loop {
            self.summary.rounds += 1;
            let started = Instant::now();
            let remaining = deadline.saturating_duration_since(started);
            let mut violations =
                self.round(&Round { number: self.summary.rounds, seed: random.random(), started, remaining }).await;
            self.summary.faults = self.nemesis.injected();

            let is_second_half = Instant::now() + MIN_ROUND + total / 2 > deadline;
            if let Some(duration) = quorum_loss.take_if(|_| is_second_half && violations.is_empty()) {
                violations.extend(self.lose_quorum(random.random_range(0..SERVERS), duration).await.err());
                violations.extend(self.take_background_violations().await);
            }

            if !violations.is_empty() {
                return violations;
            }
            if Instant::now() + MIN_ROUND > deadline {
                return self.finish_messages().await;
            }
        }
    }

    /// Cuts the power of all servers but one for `duration`, and waits for recovery. No API traffic runs, because the
    /// requests with an unknown outcome would be too many to check.
    async fn lose_quorum(&mut self, survivor: usize, duration: Duration) -> Result<(), String> {
        let down: Vec<Host> = (0..SERVERS).filter(|server| *server != survivor).map(Host::Server).collect();
        self.cluster.annotate_logs(&format!("no quorum for {duration:?}"));
        let unplugged = self.cluster.cut_power(&down).await?;
        sleep(duration).await;
        drop(unplugged);

        let took = self.recover().await.map_err(|cause| format!("after {duration:?} without a quorum: {cause}"))?;
        let line = format!("{duration:?} without a quorum: recovered in {took:.1?}");
        print_line(&line);
        self.summary.messages.push(line);
        Ok(())
    }

    /// Waits for the apps to store the remaining messages, and returns the violations.
    async fn finish_messages(&mut self) -> Vec<String> {
        let Some(messages) = self.messages.clone() else { return Vec::new() };
        match messages.finish().await {
            Ok(lines) => self.summary.messages.extend(lines),
            Err(violations) => return violations,
        }
        self.take_background_violations().await
    }

    /// Returns the crashes and the violations in the Pods' responses since the last call.
    async fn take_background_violations(&mut self) -> Vec<String> {
        let mut violations = self.cluster.crashes().await;
        if let Some(workload) = &self.workload {
            let (counts, failures) = workload.take_results();
            self.summary.http += counts;
            violations.extend(failures);
        }
        violations
    }

    async fn round(&mut self, round: &Round) -> Vec<String> {
        let cluster = self.cluster;
        let faults_before = self.nemesis.injected();
        let namespace = format!("round-{}", round.number);
        let traffic = match Traffic::start(cluster.clone(), SERVERS, &namespace, round.seed).await {
            Ok(traffic) => traffic,
            Err(cause) => return vec![cause],
        };

        let load = self.bank.as_ref().map(|bank| Load::start(bank, LARGE_TRANSFER_SHARE, round.seed).with_registers());
        let messages = self.messages.clone();
        let disruptions = async {
            match &messages {
                Some(messages) => messages.disrupt(round.seed).await,
                None => Ok(()),
            }
        };
        let (mut violations, disrupted) = tokio::join!(self.inject_faults(round, &traffic), disruptions);
        violations.extend(disrupted.err());

        let recovery_time = match self.recover().await {
            Ok(took) => took,
            Err(cause) => {
                violations.push(cause);
                Duration::ZERO
            }
        };
        let write_stall = self.bank.as_deref().map(Bank::longest_stall).unwrap_or_default();
        if violations.is_empty() {
            violations.extend(self.test_failovers(round).await.err());
        }
        if violations.is_empty() {
            violations.extend(self.test_outages(round).await.err());
        }
        violations.extend(self.check_bank(load, write_stall).await);
        if let Some(messages) = messages.filter(|_| violations.is_empty()) {
            violations.extend(messages.report_backlog().await.err());
        }

        let (history, missing) = traffic.end().await;
        violations.extend(missing);
        violations.extend(self.take_background_violations().await);
        match recovery::compare_replicas(cluster, SERVERS).await {
            Ok((_, differences)) => violations.extend(differences),
            Err(cause) => violations.push(cause),
        }

        let elapsed = round.started.elapsed();
        let report = check(&history);
        violations.extend(report.violations);

        let stats = report.stats;
        print_line(&format!(
            "round {:<3} {:>3} faults  {:>6} requests ({} unknown, {} rejected)  {:>6} changes  {:>5} lists  {:>4} watches \
             ({} events, {} bookmarks)  {} leases  recovered in {:.1} s  {}  {:.0} s",
            round.number,
            self.nemesis.injected() - faults_before,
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

        self.summary.stats += stats;
        if !violations.is_empty() {
            violations.extend(save_history(&history, &cluster.dir().join(format!("history-{}.jsonl", round.number))));
        }
        violations
    }

    /// Heals all faults, and waits until the control plane, the nodes and the Pods have recovered.
    async fn recover(&mut self) -> Result<Duration, String> {
        let started = Instant::now();
        recovery::heal(self.cluster, SERVERS).await?;
        if let Some(messages) = &self.messages {
            messages.verify_recovery().await?;
        }
        if let Some(workload) = &mut self.workload {
            workload.verify_recovery().await?;
        }
        if let Some(bank) = &self.bank {
            bank.verify_recovery().await?;
        }

        let took = started.elapsed();
        self.cluster.annotate_logs("recovered");
        self.summary.recoveries += 1;
        self.summary.recovery_time = self.summary.recovery_time.max(took);
        Ok(took)
    }

    /// Loses one host at a time, and waits for recovery after each. Stops at the first violation.
    async fn test_failovers(&mut self, round: &Round) -> Result<(), String> {
        let Some(bank) = self.bank.clone() else { return Ok(()) };
        let mut random = StdRng::seed_from_u64(round.seed);
        let count = self.options.failovers;
        for failover in Failover::ALL.into_iter().cycle().skip((round.number - 1) * count).take(count) {
            let resumed = failover.test(&bank, SERVERS, &mut random).await;
            let recovered = self.recover().await.map_err(|cause| format!("after {failover}: {cause}"));

            let resumed = resumed?;
            let took = recovered?.as_secs_f64();
            print_line(&format!("{failover}: writes resumed in {resumed:.2?}, recovered in {took:.1} s"));
            self.summary.failovers.entry(failover).or_default().push(resumed);
        }
        Ok(())
    }

    /// Stops the bank's clients, and returns the violations in their history.
    async fn check_bank(&mut self, load: Option<Load>, write_stall: Duration) -> Vec<String> {
        let (Some(bank), Some(load)) = (&self.bank, load) else { return Vec::new() };
        load.stop().await;
        let violations = bank.check().await;

        let stats = bank.stats();
        let commits = stats.commits - self.summary.bank.commits;
        let reads = stats.reads - self.summary.bank.reads;
        print_line(&format!("bank: {commits} commits, {reads} reads, longest write stall {write_stall:.1?}"));
        self.summary.bank = stats;
        self.summary.registers = bank.register_stats();
        self.summary.write_stall = self.summary.write_stall.max(write_stall);
        violations
    }

    /// Tests each outage in turn, and waits for recovery after each. Stops at the first violation.
    async fn test_outages(&mut self, round: &Round) -> Result<(), String> {
        let mut random = StdRng::seed_from_u64(round.seed);
        for outage in &self.options.outages {
            let started = Instant::now();
            let workload = self.workload.as_ref();
            let bank = self.bank.as_deref();
            let site = Site { cluster: self.cluster, servers: SERVERS, workload, bank, round_start: round.started };
            let checked = site.test(*outage, &mut random).await;
            let lasted = started.elapsed().as_secs_f64();

            // The final checks of the round need a running cluster, also after a violation.
            let recovered = self.recover().await.map_err(|cause| format!("after {outage}: {cause}"));
            let took = checked.and(recovered)?.as_secs_f64();
            print_line(&format!("{outage}: checked in {lasted:.1} s, recovered in {took:.1} s"));
            match outage {
                Outage::FullServer | Outage::DeadFullServer => self.summary.full_servers += 1,
                Outage::Blackout => self.summary.blackouts += 1,
            }
        }
        Ok(())
    }

    async fn inject_faults(&mut self, round: &Round, traffic: &Traffic) -> Vec<String> {
        let (stop, stopping) = watch::channel(false);
        match &self.options.plan {
            Plan::Random(..) if round.remaining.is_zero() => Vec::new(),
            Plan::Random(faults, _) => {
                let injection = inject_randomly(
                    self.nemesis.clone(),
                    faults.clone(),
                    round.seed,
                    traffic.recorder().clone(),
                    stopping,
                );
                tokio::pin!(injection);
                match timeout(round.remaining.min(MAX_ROUND), &mut injection).await {
                    Ok(failures) => failures,
                    Err(_) => {
                        stop.send_replace(true);
                        injection.await
                    }
                }
            }
            Plan::Each(faults, duration) => self.inject_each(faults, *duration, round, traffic).await,
            Plan::Rolling => {
                let clients = RetryingClients::start(self.cluster, SERVERS);
                let twice = [Fault::Restart, Fault::Restart];
                let mut failures = self.inject_each(&twice, Duration::ZERO, round, traffic).await;
                let (succeeded, failed) = clients.end().await;
                self.summary.retrying_requests += succeeded;
                failures.extend(failed);
                failures
            }
        }
    }

    /// Injects each fault on each server in turn and waits for recovery after each. Stops if the cluster does not
    /// recover.
    async fn inject_each(&self, faults: &[Fault], duration: Duration, round: &Round, traffic: &Traffic) -> Vec<String> {
        let (_stop, mut stopping) = watch::channel(false);
        let mut failures = Vec::new();
        for fault in faults {
            for target in 0..SERVERS {
                let spec = FaultSpec { fault: *fault, target, prefers_guest_leader: false, duration, seed: round.seed };
                failures.extend(self.nemesis.inject(spec, traffic.recorder(), &mut stopping).await.err());
                match recovery::heal(self.cluster, SERVERS).await {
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

fn save_history(history: &History, path: &Path) -> Option<String> {
    history.write(path).err().map(|error| format!("failed to write the history to {}: {error}", path.display()))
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
