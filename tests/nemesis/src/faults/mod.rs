//! The nemesis: chooses faults, injects them and heals them.

mod damage;
mod kind;
mod lag;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::try_join_all};
use nix::sys::signal::Signal;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{sync::watch, task::JoinSet, time::timeout};

pub use self::kind::{Fault, names, weighted};
use crate::{
    cluster::{Cluster, Host, Server, server_port},
    history::Recorder,
    machines::{
        CLIENTS,
        disk::Filler,
        rules::{Impairment, Link},
        switch::Port,
    },
    pods,
};

/// In seconds. The first predates the cluster's certificates.
const CLOCK_STEPS: [i64; 9] = [-3 * 365 * 86_400, -86_400, -3600, -90, -2, 2, 90, 3600, 86_400];

/// Injects faults into a cluster and keeps conflicting faults from overlapping.
pub struct Nemesis {
    cluster: Arc<Cluster>,
    servers: usize,
    /// Per host: set while a fault stops and starts its process.
    processes: Vec<(Host, AtomicBool)>,
    /// Set while a fault changes membership.
    members: AtomicBool,
    /// The number of faults injected so far.
    injected: AtomicU64,
    /// Whether no fault kills the runtime of an agent.
    spares_agent_runtimes: bool,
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
    /// The target's index, taken modulo the number of hosts that the fault applies to.
    pub target: usize,
    /// Whether the fault hits the guest store's leader instead, if there is one and the fault applies to it.
    pub prefers_guest_leader: bool,
    /// How long the fault lasts.
    pub duration: Duration,
    /// Seed for the fault's remaining random choices.
    pub seed: u64,
}

impl FaultSpec {
    /// Draws a random fault from `faults`.
    pub fn draw(faults: &[Fault], random: &mut StdRng) -> Self {
        let fault = *faults.choose(random).expect("some fault is allowed");
        let target = random.random_range(0..60);
        let duration = random.random_range(800..9000);
        let seed = random.random();
        let prefers_guest_leader = random.random_bool(0.25);
        Self { fault, target, prefers_guest_leader, duration: Duration::from_millis(duration), seed }
    }
}

impl Nemesis {
    /// Creates a nemesis for the first `servers` servers of `cluster`. With `spares_agent_runtimes`, those run from
    /// start to end, so that a memory leak accumulates.
    pub fn new(cluster: Arc<Cluster>, servers: usize, spares_agent_runtimes: bool) -> Self {
        let processes = cluster.hosts(servers).into_iter().map(|host| (host, AtomicBool::default())).collect();
        Self {
            cluster,
            servers,
            processes,
            members: AtomicBool::default(),
            injected: AtomicU64::default(),
            spares_agent_runtimes,
        }
    }

    /// The number of faults injected so far.
    pub fn injected(&self) -> u64 {
        self.injected.load(Ordering::Relaxed)
    }

    /// Injects a fault and heals it after its duration, or as soon as `stop` is set. Skips a fault that conflicts with
    /// an active one, or that applies to no host.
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
        let Some(host) = self.target(spec).await else { return Ok(()) };
        let (_, process) = self.processes.iter().find(|(other, _)| *other == host).expect("every host has a flag");
        let process = FlagGuard::acquire(fault.controls_process(), process);
        let members = FlagGuard::acquire(fault.changes_members(), &self.members);
        let (Some(_process), Some(_members)) = (process, members) else { return Ok(()) };
        let record = |text: String| {
            self.cluster.record_fault(&text);
            recorder.fault(text);
        };
        record(format!("{fault} {host} for {duration:?}"));

        let wait = async {
            // The fault ends on either the timeout or `stop`.
            let _ = timeout(duration, stop.wait_for(|stop| *stop)).await;
        };
        let outcome = self.apply(spec, host, wait).await;
        record(format!("{fault} {host} ended: {outcome:?}"));
        self.injected.fetch_add(1, Ordering::Relaxed);
        outcome.map_err(|cause| format!("{fault} on {host}: {cause}"))
    }

    async fn target(&self, spec: FaultSpec) -> Option<Host> {
        let mut candidates = match spec.fault {
            Fault::Agent => self.cluster.agents(),
            Fault::Runtime | Fault::Writer => self.cluster.nodes(),
            Fault::FullDisks | Fault::HoardDisk | Fault::PowerCut => self.cluster.hosts(self.servers),
            _ => (0..self.servers).map(Host::Server).collect(),
        };
        if self.spares_agent_runtimes && matches!(spec.fault, Fault::Runtime | Fault::PowerCut) {
            candidates.retain(|host| matches!(host, Host::Server(_)));
        }

        if spec.prefers_guest_leader
            && let Some(leader) = self.cluster.guest_leader().await.map(Host::Server)
            && candidates.contains(&leader)
        {
            return Some(leader);
        }
        spec.target.checked_rem(candidates.len()).map(|index| candidates[index])
    }

    async fn apply(&self, spec: FaultSpec, host: Host, wait: impl Future<Output = ()>) -> Result<(), String> {
        let cluster = &*self.cluster;
        let machine = cluster.machine(host);
        // `target` has chosen the kind of host that the fault needs.
        let (Host::Server(server) | Host::Agent(server)) = host;
        let mut random = StdRng::seed_from_u64(spec.seed);
        let context = |action: &str| {
            let action = action.to_owned();
            move |error: std::io::Error| format!("{action}: {error}")
        };

        match spec.fault {
            Fault::Kill => {
                cluster.kill(server).await;
                if cluster.has_mixed_versions() {
                    // The next binary would replace the runtime at a time that the checker does not know.
                    cluster.power_off(host).await?;
                }
                wait.await;
                cluster.start(host, None).await?;
            }
            Fault::Restart => {
                cluster.stop(server).await?;
                cluster.start(host, None).await?;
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
                let slow = Duration::from_millis(random.random_range(20..=1000));
                machine.slow_disk(slow).map_err(context("failed to add fsync latency"))?;
                wait.await;
                machine.slow_disk(Duration::ZERO).map_err(context("failed to reset fsync latency"))?;
            }
            Fault::HungDisk => {
                machine.hang_disk(true).map_err(context("failed to block fsync"))?;
                wait.await;
                machine.hang_disk(false).map_err(context("failed to unblock fsync"))?;
            }
            Fault::DamagedDisk => self.damage_store(server, &mut random).await?,
            Fault::FullDisk => machine.with_full_disk(Filler::Once, wait).await?,
            Fault::HoardDisk => machine.with_full_disk(Filler::Hoarding, wait).await?,
            Fault::FullDisks => {
                let mut hosts = cluster.hosts(self.servers);
                hosts.retain(|other| *other == host || random.random_bool(0.6));
                cluster.annotate_logs(&format!("filling the disks of {hosts:?}"));
                let wait = wait.shared();
                let fill = |host| cluster.machine(host).with_full_disk(Filler::Once, wait.clone());
                try_join_all(hosts.into_iter().map(fill)).await?;
            }
            Fault::PowerCut => {
                let unplugged = cluster.cut_power(&[host]).await?;
                wait.await;
                drop(unplugged);
                cluster.start(host, None).await?;
            }
            Fault::Runtime => machine.kill_runtime().await.map_err(context("failed to kill the runtime"))?,
            Fault::Writer => pods::with_writer(cluster, host, spec.seed, wait).await,
            Fault::Clock => {
                let seconds = *CLOCK_STEPS.choose(&mut random).expect("the list is not empty");
                machine.shift_clock(seconds).map_err(context("failed to shift the clock"))?;
                wait.await;
                machine.shift_clock(0).map_err(context("failed to reset the clock"))?;
            }
            Fault::Wipe | Fault::Replace => {
                let others: Vec<_> = (0..self.servers).filter(|other| *other != server).collect();
                if spec.fault == Fault::Wipe {
                    cluster.wipe(server).await?;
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
            Fault::Agent => {
                let agent = server;
                cluster.kill_agent(agent).await;
                wait.await;
                cluster.start_agent(agent, None).await?;
            }
        }

        Ok(())
    }

    fn impair(&self, fault: Fault, server: Server, random: &mut StdRng) -> Vec<Impairment> {
        let own = [server_port(server)];
        let servers: Vec<Port> =
            (0..self.cluster.server_slots()).filter(|other| *other != server).map(server_port).collect();
        let agents = self.cluster.agents().into_iter().map(Host::port);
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
                let delay = Duration::from_millis(75);
                let jitter = Duration::from_millis(50);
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
        let nemesis = nemesis.clone();
        let recorder = recorder.clone();
        let mut stopping = stop.clone();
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

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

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
