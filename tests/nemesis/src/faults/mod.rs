//! The nemesis: chooses faults, injects them and heals them.

mod lag;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use clap::ValueEnum;
use nix::sys::signal::Signal;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{sync::watch, task::JoinSet, time::timeout};

use crate::{
    cluster::{Cluster, Server, agent_port, server_port},
    history::Recorder,
    machines::{
        CLIENTS,
        rules::{Impairment, Link},
        switch::Port,
    },
};

/// A kind of fault that the nemesis can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// Kill a server with SIGKILL, then restart it
    Kill,
    /// Stop a server with SIGTERM, require a clean exit, then restart it
    Restart,
    /// Pause a server with SIGSTOP, then resume it
    Pause,
    /// Partition a server from all other machines and the clients
    Isolate,
    /// Partition a server from the other servers; clients can still reach all of them
    Partition,
    /// Drop traffic between a server and the other servers in one direction
    OneWay,
    /// Drop half of the packets to and from a server
    Loss,
    /// Add 75 ms of latency, with 50 ms of jitter, to and from a server
    Delay,
    /// Add latency to every fsync of a server
    SlowDisk,
    /// Fill a server's disk
    FullDisk,
    /// Step a server's wall clock forward or back
    Clock,
    /// Kill a server and wipe its disk, then remove it and join it again
    Wipe,
    /// Remove a healthy server, then join it again
    Replace,
    /// Join a fourth server, then remove it
    Grow,
    /// Transfer leadership to a random member
    Transfer,
    /// Isolate a server until the Raft log is compacted, so that it needs a snapshot
    Lag,
    /// Kill a node's agent, then restart it
    Agent,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

impl Fault {
    /// All faults, each repeated according to its weight.
    pub const ALL: [Self; 25] = [
        Self::Restart,
        Self::Kill,
        Self::Kill,
        Self::Kill,
        Self::Pause,
        Self::Pause,
        Self::Isolate,
        Self::Isolate,
        Self::Partition,
        Self::Partition,
        Self::OneWay,
        Self::OneWay,
        Self::Loss,
        Self::Loss,
        Self::Delay,
        Self::Delay,
        Self::SlowDisk,
        Self::FullDisk,
        Self::Clock,
        Self::Wipe,
        Self::Replace,
        Self::Grow,
        Self::Transfer,
        Self::Lag,
        Self::Agent,
    ];

    /// Whether the fault changes membership or leadership. Only one such fault runs at a time.
    fn changes_members(self) -> bool {
        matches!(self, Self::Wipe | Self::Replace | Self::Grow | Self::Transfer)
    }

    /// Whether the fault stops or starts the server's process. Only one such fault runs per server at a time.
    fn controls_process(self) -> bool {
        matches!(self, Self::Kill | Self::Restart | Self::FullDisk | Self::Wipe | Self::Replace)
    }
}

/// Injects faults into a cluster and keeps conflicting faults from overlapping.
pub struct Nemesis {
    cluster: Arc<Cluster>,
    servers: usize,
    /// Per server: set while a fault stops and starts its process.
    processes: Vec<AtomicBool>,
    /// Set while a fault changes membership.
    members: AtomicBool,
    /// The number of faults injected so far.
    injected: AtomicU64,
}

/// Holds a flag set until dropped.
struct FlagGuard<'a>(&'a AtomicBool);

impl<'a> FlagGuard<'a> {
    /// Acquires `flag` if `needed`. Returns `None` if it is needed and already held.
    fn acquire(needed: bool, flag: &'a AtomicBool) -> Option<Option<Self>> {
        if !needed {
            return Some(None);
        }
        // Construct the guard only on success: dropping one would otherwise clear the holder's flag.
        if flag.swap(true, Ordering::SeqCst) { None } else { Some(Some(Self(flag))) }
    }
}

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

/// A fault with its target and duration.
#[derive(Debug, Clone, Copy)]
pub struct FaultSpec {
    /// The kind of fault.
    pub fault: Fault,
    /// The target's index, taken modulo the number of servers or agents.
    pub target: usize,
    /// How long the fault lasts.
    pub duration: Duration,
    /// Seed for the fault's remaining random choices.
    pub seed: u64,
}

impl FaultSpec {
    /// Draws a random fault from `faults`.
    pub fn draw(faults: &[Fault], random: &mut StdRng) -> Self {
        let fault = *faults.choose(random).expect("some fault is allowed");
        let (target, duration, seed) = (random.random_range(0..60), random.random_range(800..9000), random.random());
        Self { fault, target, duration: Duration::from_millis(duration), seed }
    }
}

impl Nemesis {
    /// Creates a nemesis for the first `servers` servers of `cluster`.
    pub fn new(cluster: Arc<Cluster>, servers: usize) -> Self {
        let processes = (0..servers).map(|_| AtomicBool::default()).collect();
        Self { cluster, servers, processes, members: AtomicBool::default(), injected: AtomicU64::default() }
    }

    /// The number of faults injected so far.
    pub fn injected(&self) -> u64 {
        self.injected.load(Ordering::Relaxed)
    }

    /// Injects a fault and heals it after its duration, or as soon as `stop` is set. Skips a fault that conflicts with
    /// an active one.
    ///
    /// # Errors
    /// Fails if a step that must succeed despite other temporary faults, such as a rejoin, does not.
    pub async fn inject(
        &self,
        spec: FaultSpec,
        recorder: &Recorder,
        stop: &mut watch::Receiver<bool>,
    ) -> Result<(), String> {
        let FaultSpec { fault, duration, .. } = spec;
        let server = spec.target % self.servers;
        let process = FlagGuard::acquire(fault.controls_process(), &self.processes[server]);
        let members = FlagGuard::acquire(fault.changes_members(), &self.members);
        let (Some(_process), Some(_members)) = (process, members) else { return Ok(()) };
        recorder.fault(format!("{fault} s{} for {duration:?}", server + 1));

        let wait = async {
            // The fault ends on either the timeout or `stop`.
            let _ = timeout(duration, stop.wait_for(|stop| *stop)).await;
        };
        let outcome = self.apply(spec, server, wait).await;
        recorder.fault(format!("{fault} s{} ended: {outcome:?}", server + 1));
        self.injected.fetch_add(1, Ordering::Relaxed);
        outcome.map_err(|cause| format!("{fault} on s{}: {cause}", server + 1))
    }

    async fn apply(&self, spec: FaultSpec, server: Server, wait: impl Future<Output = ()>) -> Result<(), String> {
        let cluster = &*self.cluster;
        let machine = cluster.machines().at(server_port(server));
        let mut random = StdRng::seed_from_u64(spec.seed);
        let context = |action: &str| {
            let action = action.to_owned();
            move |error: std::io::Error| format!("{action}: {error}")
        };

        match spec.fault {
            Fault::Kill => {
                cluster.kill(server).await;
                wait.await;
                cluster.start(server, None).await?;
            }
            Fault::Restart => {
                cluster.stop(server).await?;
                cluster.start(server, None).await?;
            }
            Fault::Pause => {
                cluster.signal(server, Signal::SIGSTOP).await;
                wait.await;
                cluster.signal(server, Signal::SIGCONT).await;
            }
            Fault::Isolate | Fault::Partition | Fault::OneWay | Fault::Loss | Fault::Delay => {
                let _impaired = self.impair(spec.fault, server, &mut random);
                wait.await;
            }
            Fault::SlowDisk => {
                let slow = Duration::from_millis(random.random_range(20..400));
                machine.slow_disk(slow).map_err(context("failed to add fsync latency"))?;
                wait.await;
                machine.slow_disk(Duration::ZERO).map_err(context("failed to reset fsync latency"))?;
            }
            Fault::FullDisk => {
                machine.fill_disk().map_err(context("failed to fill the disk"))?;
                wait.await;
                machine.free_disk().map_err(context("failed to free disk space"))?;
                // The server should recover on its own. If it exited, this records the crash and restarts it so that
                // the run continues.
                cluster.start(server, None).await?;
            }
            Fault::Clock => {
                let seconds =
                    *[-86_400, -3600, -90, -2, 2, 90, 3600, 86_400].choose(&mut random).expect("the list is not empty");
                machine.shift_clock(seconds).map_err(context("failed to shift the clock"))?;
                wait.await;
                machine.shift_clock(0).map_err(context("failed to reset the clock"))?;
            }
            Fault::Wipe | Fault::Replace => {
                let others: Vec<_> = (0..self.servers).filter(|other| *other != server).collect();
                if spec.fault == Fault::Wipe {
                    cluster.kill(server).await;
                    cluster.wipe(server)?;
                    wait.await;
                }
                cluster.discard(server, &others).await?;
                cluster.join(server, &others).await?;
                // With only two voters, the cluster would not survive the next wipe.
                cluster.wait_until_voter(server, &others).await?;
            }
            Fault::Grow => {
                let all: Vec<_> = (0..self.servers).collect();
                let fourth = self.servers;
                if fourth < cluster.server_slots() {
                    cluster.join(fourth, &all).await?;
                    wait.await;
                    cluster.discard(fourth, &all).await?;
                }
            }
            Fault::Transfer => {
                // Concurrent faults may make the transfer fail.
                if let Ok(members) = cluster.members(server).await
                    && let Some(transferee) = members.choose(&mut random)
                {
                    let _ = cluster
                        .try_subcommand(server, &["member", "transfer-leader", &transferee.id.to_string()])
                        .await;
                }
            }
            Fault::Lag => {
                let _impaired = self.impair(Fault::Isolate, server, &mut random);
                self.write_until_compacted(server).await;
            }
            Fault::Agent if cluster.nodes() > 0 => {
                let agent = spec.target % cluster.nodes();
                cluster.kill_agent(agent).await;
                wait.await;
                cluster.start_agent(agent, None).await?;
            }
            Fault::Agent => {}
        }

        Ok(())
    }

    fn impair(&self, fault: Fault, server: Server, random: &mut StdRng) -> Vec<Impairment> {
        let own = [server_port(server)];
        let servers: Vec<Port> =
            (0..self.cluster.server_slots()).filter(|other| *other != server).map(server_port).collect();
        let agents = (0..self.cluster.nodes()).map(agent_port);
        let all: Vec<Port> = servers.iter().copied().chain(agents).chain([CLIENTS]).collect();
        let rules = self.cluster.machines().rules();
        let (others, link) = match fault {
            Fault::Partition => (&servers, Link::CUT),
            Fault::OneWay => {
                let (from, to) =
                    if random.random_bool(0.5) { (&own[..], &servers[..]) } else { (&servers[..], &own[..]) };
                return vec![rules.impair(from, to, Link::CUT)];
            }
            Fault::Loss => (&all, Link { loss: 0.5, ..Link::default() }),
            Fault::Delay => {
                let (delay, jitter) = (Duration::from_millis(75), Duration::from_millis(50));
                (&all, Link { delay, jitter, ..Link::default() })
            }
            _ => (&all, Link::CUT),
        };
        rules.impair_both(&own, others, link).into()
    }
}

/// Injects overlapping random faults until `stop` is set or one fails; more faults would only obscure the cause. Waits
/// for the active faults to heal and returns the failures.
pub async fn inject_randomly(
    nemesis: Arc<Nemesis>,
    faults: Vec<Fault>,
    seed: u64,
    recorder: Arc<Recorder>,
    mut stop: watch::Receiver<bool>,
) -> Vec<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut running: JoinSet<Result<(), String>> = JoinSet::new();
    let mut failures = Vec::new();
    while !*stop.borrow() && failures.is_empty() {
        let spec = FaultSpec::draw(&faults, &mut random);
        let pause = Duration::from_millis(random.random_range(200..3500));
        let (nemesis, recorder, mut stopping) = (nemesis.clone(), recorder.clone(), stop.clone());
        running.spawn(async move { nemesis.inject(spec, &recorder, &mut stopping).await });

        // Wait until the next fault is due, or until `stop`.
        let _ = timeout(pause, stop.wait_for(|stop| *stop)).await;
        while running.len() >= MAX_CONCURRENT_FAULTS {
            collect(running.join_next().await, &mut failures);
        }

        while let Some(joined) = running.try_join_next() {
            collect(Some(joined), &mut failures);
        }
    }

    while !running.is_empty() {
        collect(running.join_next().await, &mut failures);
    }
    failures
}

/// Maximum number of concurrent faults.
const MAX_CONCURRENT_FAULTS: usize = 3;

fn collect(joined: Option<Result<Result<(), String>, tokio::task::JoinError>>, failures: &mut Vec<String>) {
    match joined {
        Some(Ok(Err(cause))) => failures.push(cause),
        Some(Err(error)) => failures.push(error.to_string()),
        Some(Ok(Ok(()))) | None => {}
    }
}

/// Repeats each of `faults`, or every fault if it is empty, according to its weight. The result does not depend on the
/// input order, so a seed always draws the same sequence.
pub fn weighted(faults: &[Fault]) -> Vec<Fault> {
    Fault::ALL.into_iter().filter(|fault| faults.is_empty() || faults.contains(fault)).collect()
}

/// Formats `faults` without duplicates, as a value for `--faults`.
pub fn names(faults: &[Fault]) -> String {
    let unique: BTreeSet<_> = faults.iter().collect();
    unique.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_acquire_does_not_release_the_flag() {
        let flag = AtomicBool::default();
        let guard = FlagGuard::acquire(true, &flag);
        assert!(guard.as_ref().is_some_and(Option::is_some));
        assert!(FlagGuard::acquire(true, &flag).is_none());
        assert!(FlagGuard::acquire(true, &flag).is_none(), "a failed acquire released the flag");
        assert!(FlagGuard::acquire(false, &flag).is_some(), "a flag that is not needed does not block");
        drop(guard);
        assert!(FlagGuard::acquire(true, &flag).is_some());
    }

    #[test]
    fn same_seed_draws_same_faults_in_any_input_order() {
        let draw = |faults: &[Fault]| {
            let mut random = StdRng::seed_from_u64(7);
            let spec = (0..20).map(|_| FaultSpec::draw(&weighted(faults), &mut random));
            spec.map(|spec| (spec.fault, spec.target, spec.duration, spec.seed)).collect::<Vec<_>>()
        };
        assert_eq!(draw(&[Fault::Pause, Fault::Kill]), draw(&[Fault::Kill, Fault::Pause]));
        assert_eq!(draw(&[]), draw(&Fault::ALL));
        assert_eq!(names(&weighted(&[Fault::OneWay, Fault::Kill])), "kill,one-way");
        assert_eq!(weighted(Fault::value_variants()).len(), Fault::ALL.len(), "every fault is drawn");
        assert!(Fault::value_variants().iter().all(|fault| Fault::ALL.contains(fault)), "every fault is drawn");
    }
}
