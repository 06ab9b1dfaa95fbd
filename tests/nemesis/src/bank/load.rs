//! The threads that send transfers and reads.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::task::JoinSet;

use super::{Bank, database::Method, replica::Replica};

/// With two, transactions also queue for the write lock within a node.
const WRITERS_PER_REPLICA: usize = 2;
/// The delay between the requests of a client, in milliseconds.
const PAUSE_MILLIS: Range<u64> = 20..250;
/// The size of a large transaction in pages: two or three messages of 1 MiB, so the servers use their journal.
const ATTACHMENT_PARTS: Range<u32> = 300..600;
/// The servers grant read leases only on a database that no other node has written for a second.
const QUIET_PERIOD: Duration = Duration::from_millis(1100);
/// Limits the CPU time of reading without a pause, while a fault blocks the concurrent write.
const READ_LOOP_MAX: Duration = Duration::from_millis(300);
/// The number of consecutive reads in one request.
const BURST_READS: u32 = 8;
/// The delay between two writes of a register, in milliseconds. Its readers get leases after the first second.
const REGISTER_WRITE_MILLIS: Range<u64> = 1500..3000;
/// The delay between a replica's reads of the registers, in milliseconds. It is too short for a lease to become idle.
const REGISTER_READ_MILLIS: Range<u64> = 20..80;
/// A server that is killed loses the leased reads that it has counted since its last scrape.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(2);

/// Running clients. Dropping this waits for their last requests.
#[derive(Debug)]
pub struct Load {
    clients: Arc<Clients>,
    threads: Vec<JoinHandle<()>>,
    seeds: StdRng,
    tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Clients {
    bank: Arc<Bank>,
    large_share: f64,
    large_in_flight: AtomicUsize,
    stop: AtomicBool,
}

type Step = fn(&Clients, &Replica, &mut StdRng);

impl Load {
    /// Starts clients on every replica. `large_share` of the transfers write over 1 MiB.
    pub fn start(bank: &Arc<Bank>, large_share: f64, seed: u64) -> Self {
        let clients = Arc::new(Clients {
            bank: bank.clone(),
            large_share,
            large_in_flight: AtomicUsize::default(),
            stop: AtomicBool::default(),
        });

        let mut load = Self { clients, threads: Vec::new(), seeds: StdRng::seed_from_u64(seed), tasks: JoinSet::new() };
        for replica in &bank.replicas {
            let mut steps: Vec<Step> = vec![Clients::write; WRITERS_PER_REPLICA];
            steps.push(Clients::read);
            if replica.index == 0 {
                steps.push(Clients::write_during_read_lease);
            }

            for step in steps {
                load.spawn(step, replica, PAUSE_MILLIS);
            }
        }
        load
    }

    /// Adds a reader of the registers on every replica, and their writer. Call it on the async runtime.
    #[must_use]
    pub fn with_registers(mut self) -> Self {
        let bank = self.clients.bank.clone();
        for replica in &bank.replicas {
            self.spawn(Clients::read_registers, replica, REGISTER_READ_MILLIS);
        }
        self.spawn(Clients::write_registers, &bank.replicas[0], REGISTER_WRITE_MILLIS);
        self.tasks.spawn(count_leased_reads(bank));
        self
    }

    fn spawn(&mut self, step: Step, replica: &Replica, pause_millis: Range<u64>) {
        let clients = self.clients.clone();
        let replica = replica.clone();
        let random = StdRng::from_rng(&mut self.seeds);
        self.threads.push(thread::spawn(move || clients.repeat(step, &replica, pause_millis, random)));
    }

    /// Whether a transfer of over 1 MiB has been sent and has not returned.
    pub fn has_large_transfer_in_flight(&self) -> bool {
        self.clients.large_in_flight.load(Ordering::SeqCst) > 0
    }

    /// Stops the clients without blocking the async runtime.
    pub async fn stop(self) {
        tokio::task::spawn_blocking(move || drop(self)).await.expect("dropping does not panic");
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.clients.stop.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

impl Clients {
    fn repeat(&self, step: Step, replica: &Replica, pause_millis: Range<u64>, mut random: StdRng) {
        while !self.stop.load(Ordering::SeqCst) {
            step(self, replica, &mut random);
            thread::sleep(Duration::from_millis(random.random_range(pause_millis.clone())));
        }
    }

    fn write(&self, replica: &Replica, random: &mut StdRng) {
        let is_large = random.random_bool(self.large_share);
        let method = match random.random_range(0..20) {
            _ if is_large => Method::Large(random.random_range(ATTACHMENT_PARTS)),
            0 => Method::Slow(Duration::from_millis(random.random_range(1..100))),
            1..8 => Method::Statement,
            _ => Method::Transaction,
        };

        self.large_in_flight.fetch_add(is_large.into(), Ordering::SeqCst);
        self.bank.busy.transfer(replica, method, random, || {});
        self.large_in_flight.fetch_sub(is_large.into(), Ordering::SeqCst);
    }

    fn read(&self, replica: &Replica, random: &mut StdRng) {
        self.bank.busy.read(replica, if random.random_bool(0.2) { BURST_READS } else { 1 });
    }

    fn read_registers(&self, replica: &Replica, _: &mut StdRng) {
        for register in &self.bank.registers {
            register.read(replica);
        }
    }

    fn write_registers(&self, _: &Replica, random: &mut StdRng) {
        for register in &self.bank.registers {
            register.increment(self.bank.replicas.choose(random).expect("the bank has a replica"));
        }
    }

    /// Commits on one replica while another keeps renewing a read lease, and reads there as soon as the commit returns.
    fn write_during_read_lease(&self, _: &Replica, random: &mut StdRng) {
        thread::sleep(QUIET_PERIOD);
        let Bank { quiet, replicas, .. } = &*self.bank;
        let [reader, writer] = [(); 2].map(|()| replicas.choose(random).expect("the bank has a replica"));

        let is_written = AtomicBool::new(false);
        let deadline = Instant::now() + READ_LOOP_MAX;
        let is_reading = || !is_written.load(Ordering::SeqCst) && Instant::now() < deadline;
        thread::scope(|scope| {
            scope.spawn(|| while quiet.read(reader, BURST_READS) && is_reading() {});
            quiet.transfer(writer, Method::Statement, random, || {});
            quiet.read(reader, 1);
            is_written.store(true, Ordering::SeqCst);
        });
    }
}

async fn count_leased_reads(bank: Arc<Bank>) {
    loop {
        tokio::time::sleep(SCRAPE_INTERVAL).await;
        for server in 0..bank.cluster.server_slots() {
            let Some(metrics) = bank.cluster.metrics(server).await else { continue };
            for register in &bank.registers {
                register.count_leased_reads(server, &metrics);
            }
        }
    }
}
