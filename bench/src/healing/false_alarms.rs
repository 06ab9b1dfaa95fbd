//! `bench false-alarms`: counts the Pods that are replaced while all nodes are slow but none has failed.
//!
//! A cluster without a leader replaces nothing, so the report also has the API's availability.
//!
//! Links lose 5% of their frames, and one thread per core spins. Every 45 s, one node is paused for 15 s, and its links get a delay of 300 ms.
//! Any replaced Pod fails the benchmark.

use std::{
    collections::HashSet,
    num::NonZeroUsize,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nemesis::machines::rules::Link;
use rustix::process::Signal;

use super::{
    apps::{self, App},
    site::{NODES, Site, with_site},
    traffic::{Target, Timing, Traffic, failures},
};
use crate::{
    Arguments, command,
    deadline::{poll, with_timeout},
    error::BenchError,
    report::{Report, progress},
};

const LOSS: f64 = 0.05;
/// Longer than fast failover takes, and shorter than Kubernetes' grace period for nodes.
const PAUSE: Duration = Duration::from_secs(15);
const BETWEEN_PAUSES: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const TIMING: Timing = Timing { interval: Duration::from_millis(200), timeout: Duration::from_secs(10) };

/// Fails if a Pod was replaced.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_site(arguments, &[], async |site| measure_on(arguments, site, report).await)
}

async fn measure_on(arguments: &Arguments, site: &Site, report: &mut Report) -> Result<(), BenchError> {
    let apps = apps::deploy(arguments, site).await?;
    let mut history = History::default();
    history.check(site, &apps, 0).await?;

    // Nodes probe only the peers that they exchange traffic with.
    let mut services = Vec::new();
    for node in 0..NODES {
        for app in &apps {
            services.push(Traffic::start(
                app.name.to_owned(),
                site.network(node),
                Target::Http(app.service, app.name),
                TIMING,
            )?);
        }
    }

    let started = Instant::now();
    let pauses = disturb(arguments, site, &apps, &mut history).await?;
    let elapsed = started.elapsed();
    let samples: Vec<_> = services.iter().flat_map(|traffic| traffic.samples(started)).collect();
    for app in &apps {
        let pods = poll("the final list of Pods", async || app.pods(site, 0).await.map(Some)).await?;
        history.pods.extend(pods.iter().map(|pod| pod.name().to_owned()));
    }

    let replaced = history.replaced(&apps);
    let percent = |part: usize, total: usize| 100.0 * part as f64 / total.max(1) as f64;
    let mut record = |what: &str, unit, value| report.record(format!("false-alarms: {what}"), unit, value);
    record("replaced Pods", "", replaced as f64);
    record("duration", "s", elapsed.as_secs_f64());
    record("delay in each direction", "ms", f64::from(arguments.delay_ms));
    record("spinning threads", "", spinning_threads(arguments) as f64);
    record("server pauses", "", f64::from(pauses));
    record("observed leader changes", "", f64::from(history.leader_changes));
    record("failed API checks", "%", percent(history.failed_checks, history.checks));
    record("failed Service requests", "%", percent(failures(&samples), samples.len()));

    if replaced == 0 { Ok(()) } else { Err(BenchError::Other(format!("{replaced} Pods were replaced"))) }
}

/// Applies all faults for whole cycles until the duration has passed, and returns the number of pauses.
async fn disturb(arguments: &Arguments, site: &Site, apps: &[App], history: &mut History) -> Result<u32, BenchError> {
    let _load = spin(spinning_threads(arguments));
    let delay = Duration::from_millis(arguments.delay_ms.into());
    let _loss = site.impair(Link { loss: LOSS, ..Link::default() });

    let started = Instant::now();
    let mut pauses = 0;
    // Pauses the leader, which forces an election, and a follower in turn.
    for offset in [0, 1].into_iter().cycle().take_while(|_| started.elapsed().as_secs() < arguments.false_alarm_seconds)
    {
        let paused = (history.leader.unwrap_or_default() + offset) % NODES;
        // With the delay between all servers, Raft would have no leader that could raise a false alarm.
        let _delay = site.impair_node(paused, Link { delay, ..Link::default() });

        for (signal, period) in [(Signal::STOP, PAUSE), (Signal::CONT, BETWEEN_PAUSES)] {
            command::signal(site.process(paused).id(), signal)?;
            // Only the timeout ends the checks.
            let _ = tokio::time::timeout(period, history.keep_checking(site, apps, (paused + 1) % NODES)).await;
        }

        pauses += 1;
        progress(&format!(
            "false-alarms: {} replaced Pods after {} s",
            history.replaced(apps),
            started.elapsed().as_secs()
        ));
    }
    Ok(pauses)
}

fn spinning_threads(arguments: &Arguments) -> usize {
    if arguments.no_cpu_load { 0 } else { thread::available_parallelism().map_or(1, NonZeroUsize::get) }
}

/// Keeps `threads` threads busy until the result is dropped.
fn spin(threads: usize) -> Arc<()> {
    let guard = Arc::new(());
    for _ in 0..threads {
        let guard = Arc::downgrade(&guard);
        thread::spawn(move || {
            while guard.strong_count() > 0 {
                std::hint::spin_loop();
            }
        });
    }
    guard
}

/// The results of periodic API reads.
#[derive(Default)]
struct History {
    /// The names of all Pods that were ever listed.
    pods: HashSet<String>,
    /// Those that had the `Replaced` condition.
    marked: HashSet<String>,
    leader: Option<usize>,
    leader_changes: u32,
    checks: usize,
    failed_checks: usize,
}

impl History {
    /// A marked Pod may be deleted between two checks, but its replacement remains.
    fn replaced(&self, apps: &[App]) -> usize {
        self.pods.len().saturating_sub(apps.len() * NODES).max(self.marked.len())
    }

    async fn keep_checking(&mut self, site: &Site, apps: &[App], through: usize) {
        loop {
            let result = with_timeout(TIMING.timeout, "the API", self.check(site, apps, through)).await;
            self.checks += 1;
            self.failed_checks += usize::from(result.is_err());
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check(&mut self, site: &Site, apps: &[App], through: usize) -> Result<(), BenchError> {
        if let Some(leader) = site.leader(through).await? {
            let previous = self.leader.replace(leader);
            self.leader_changes += u32::from(previous.is_some_and(|previous| previous != leader));
        }

        for app in apps {
            for pod in app.pods(site, through).await? {
                self.pods.insert(pod.name().to_owned());
                if pod.is_replaced() {
                    self.marked.insert(pod.name().to_owned());
                }
            }
        }
        Ok(())
    }
}
