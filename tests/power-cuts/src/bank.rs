//! One life of a cluster that runs `nemesis`'s bank on replicated SQLite: three servers on disks that lose power, and three
//! nodes with one replica each.
//!
//! A cut at one server's file system call usually takes the other servers with it, so that no replica of an unsynced write
//! survives. The first cuts hit the creation of the guest store. The nodes keep running, so their clients retry commits and
//! keep their page caches across a cut.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use nemesis::{
    bank::{Bank, Load},
    cluster::{Cluster, Host, Server},
    machines::namespaces::Network,
    recovery::heal,
};
use rand::{RngExt, rngs::StdRng};
use tokio::{runtime::Runtime, sync::mpsc, time::timeout};

use crate::{
    disk::{Disk, Loss},
    life::{Failure, Tally, random},
    mount::{Mount, SyncBehavior},
    power::{Cut, Power},
};

const SERVERS: usize = 3;
const NODES: usize = 3;
/// A server that takes this long to reach its cut is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);
/// The power is cut within this many mutating file system calls, from the first request for the guest store, from the start
/// of the load, and from a restart.
const CREATION_CALLS: u64 = 100;
const LOAD_CALLS: u64 = 300;
const RECOVERY_CALLS: u64 = 200;
/// The shares of transfers that write over 1 MiB. The second keeps the journal busy most of the time.
const LARGE_TRANSFER_SHARES: [f64; 2] = [0.0, 0.2];

/// The parameters of a life.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed for all random choices.
    pub seed: u64,
    /// The index of the life, which is mixed into the seed.
    pub life: u64,
    /// The number of power cuts.
    pub cuts: u64,
    /// Makes fsync succeed without persisting anything once the databases exist, to test the checker.
    pub ignore_fsync: bool,
    /// Path to the `coracle` binary.
    pub coracle: PathBuf,
    /// The directory with `probe-bank.wasm`.
    pub guests: PathBuf,
}

struct Life<'a> {
    plan: &'a Plan,
    random: StdRng,
    cluster: Arc<Cluster>,
    /// The disk of each server.
    mounts: [Option<Mount>; SERVERS],
    sync_behavior: SyncBehavior,
    /// A disk sends its server's index when it reaches its cut.
    cut_sender: mpsc::UnboundedSender<Server>,
    cuts: mpsc::UnboundedReceiver<Server>,
    tally: Tally,
    losses: Vec<Loss>,
}

/// Runs one life of the cluster. Must be called inside the sandbox of `nemesis`, and moves the calling thread to a new network
/// namespace.
///
/// # Errors
/// Returns the first violation or harness error.
pub fn run_life(plan: &Plan) -> Result<Tally, Box<Failure>> {
    let failure = |message, start, losses: &[Loss]| {
        let losses = losses.iter().rev().take(5).copied().collect();
        Box::new(Failure {
            seed: plan.seed,
            life: plan.life,
            start,
            message,
            stderr: String::new(),
            disk: None,
            losses,
        })
    };
    let setup_failure = |cause: String| failure(format!("failed to create the hosts: {cause}"), 0, &[]);

    // The runtime's threads inherit the namespace.
    let runtime = Network::new().and_then(|network| network.enter()).and_then(|()| Runtime::new());
    let runtime = runtime.map_err(|error| setup_failure(error.to_string()))?;
    let dir = tempfile::Builder::new().prefix("power-cuts-").tempdir();
    let dir = dir.map_err(|error| setup_failure(error.to_string()))?;
    let mut life = Life::new(plan, dir.path()).map_err(setup_failure)?;

    let result = runtime.block_on(life.run());
    let stopped = runtime.block_on(life.stop());
    // Requests that are still running hold the cluster.
    drop(runtime);
    match result.and(stopped) {
        Ok(()) => Ok(life.tally),
        Err(cause) => Err(failure(format!("{cause}\nlogs: {}", dir.keep().display()), life.tally.cuts, &life.losses)),
    }
}

impl<'a> Life<'a> {
    fn new(plan: &'a Plan, dir: &Path) -> Result<Self, String> {
        let (cut_sender, cuts) = mpsc::unbounded_channel();
        Ok(Self {
            plan,
            random: random(plan.seed, plan.life),
            cluster: Arc::new(Cluster::new(dir, vec![plan.coracle.clone()], SERVERS, NODES)?),
            mounts: Default::default(),
            // A cut can then fall between a write and the end of its fsync.
            sync_behavior: SyncBehavior { latency: Duration::from_millis(1), ignore_fsync: false },
            cut_sender,
            cuts,
            tally: Tally::default(),
            losses: Vec::new(),
        })
    }

    async fn run(&mut self) -> Result<(), String> {
        for server in 0..SERVERS {
            self.mount(server, Disk::default())?;
        }
        self.cluster.form(SERVERS).await?;
        let token = self.cluster.token(&[0], "agent").await?;
        for node in 0..NODES {
            self.cluster.start_agent(node, Some(&token)).await?;
        }

        let bank = Bank::deploy(self.cluster.clone(), &self.plan.guests).await?;
        self.cut_during_creation(&bank).await?;
        self.sync_behavior.ignore_fsync = self.plan.ignore_fsync;
        for large_share in LARGE_TRANSFER_SHARES.into_iter().cycle() {
            self.cut_under_load(&bank, large_share).await?;
            if self.tally.cuts >= self.plan.cuts {
                break;
            }
        }

        self.tally.acknowledged = bank.stats().commits;
        Ok(())
    }

    /// Cuts the power until the databases have been created. At least half of the cuts remain for the load.
    async fn cut_during_creation(&mut self, bank: &Arc<Bank>) -> Result<(), String> {
        while self.tally.cuts < self.plan.cuts / 2 {
            self.schedule_cut(CREATION_CALLS);
            let (victim, is_created) = tokio::select! {
                victim = self.wait_for_cut() => (victim?, false),
                created = bank.create() => {
                    created?;
                    (self.wait_for_cut().await?, true)
                }
            };

            self.tally.during_creation += u64::from(!is_created);
            self.power_cycle(victim).await?;
            self.recover().await?;
            // Creating them again would hide their loss.
            if is_created {
                return Ok(());
            }
        }
        bank.create().await
    }

    /// Cuts the power under load, and sometimes again during the recovery. Then checks the history.
    async fn cut_under_load(&mut self, bank: &Arc<Bank>, large_share: f64) -> Result<(), String> {
        let load = Load::start(bank, large_share, self.random.random());
        if self.tally.cuts < self.plan.cuts {
            self.schedule_cut(LOAD_CALLS);
            let victim = self.wait_for_cut().await?;
            self.tally.during_large_transfer += u64::from(load.has_large_transfer_in_flight());
            self.power_cycle(victim).await?;
        }
        while self.tally.cuts < self.plan.cuts && self.random.random_bool(0.3) {
            self.schedule_cut(RECOVERY_CALLS);
            let victim = self.wait_for_cut().await?;
            self.tally.during_startup += 1;
            self.power_cycle(victim).await?;
        }

        self.recover().await?;
        bank.verify_recovery().await?;
        load.stop().await;
        first(bank.check().await)
    }

    /// Schedules a cut at one of the next `calls` calls of a random server.
    fn schedule_cut(&mut self, calls: u64) {
        let cut = Cut { call: self.random.random_range(1..=calls), within: self.random.random(), process_only: false };
        let server = self.random.random_range(0..SERVERS);
        self.mounts[server].as_ref().expect("every disk is mounted between cuts").schedule(cut);
    }

    async fn wait_for_cut(&mut self) -> Result<Server, String> {
        let victim = timeout(HANG_TIMEOUT, self.cuts.recv()).await.ok().flatten();
        victim.ok_or_else(|| format!("a server has not reached its cut within {HANG_TIMEOUT:?}"))
    }

    /// Cuts the power of `victim` and usually of all servers, discards unsynced data, and starts them again.
    async fn power_cycle(&mut self, victim: Server) -> Result<(), String> {
        let servers: Vec<Server> = if self.random.random_bool(0.75) { (0..SERVERS).collect() } else { vec![victim] };
        for mount in servers.iter().filter_map(|server| self.mounts[*server].as_ref()) {
            mount.switch_off();
        }
        for server in &servers {
            self.cluster.kill(*server).await;
        }
        // A server may have exited on an I/O error before it was killed.
        self.cluster.crashes().await;

        let mut has_lost = false;
        for server in servers {
            let mut disk = self.unmount(server)?;
            let loss = Loss::random(&mut self.random);
            has_lost |= disk.cut(loss, &mut self.random) != (0, 0) && loss != Loss::Nothing;
            self.losses.push(loss);
            self.cluster.annotate_logs(&format!("power cut of {}: {loss:?}", Host::Server(server)));

            self.mount(server, disk)?;
            self.cluster.start(Host::Server(server), None).await?;
        }

        self.tally.cuts += 1;
        self.tally.losses += u64::from(has_lost);
        Ok(())
    }

    async fn recover(&self) -> Result<(), String> {
        heal(&self.cluster, SERVERS).await?;
        first(self.cluster.crashes().await)
    }

    async fn stop(&mut self) -> Result<(), String> {
        for node in self.cluster.agents() {
            self.cluster.power_off(node).await?;
        }
        for server in 0..SERVERS {
            self.cluster.kill(server).await;
            self.unmount(server)?;
        }
        Ok(())
    }

    fn mount(&mut self, server: Server, disk: Disk) -> Result<(), String> {
        let target = self.cluster.machine(Host::Server(server)).disk();
        let cut_sender = self.cut_sender.clone();
        let mount = Mount::new(disk, Power::until(None), self.sync_behavior, target, move || {
            // The receiver is dropped if the life has failed.
            let _ = cut_sender.send(server);
        });
        self.mounts[server] = Some(mount.map_err(|error| format!("failed to mount at {}: {error}", target.display()))?);
        Ok(())
    }

    fn unmount(&mut self, server: Server) -> Result<Disk, String> {
        let mount = self.mounts[server].take().ok_or("the disk is not mounted")?;
        let (disk, _) = mount.unmount().map_err(|error| format!("failed to unmount: {error}"))?;
        Ok(disk)
    }
}

fn first(violations: Vec<String>) -> Result<(), String> {
    violations.into_iter().next().map_or(Ok(()), Err)
}
