//! Workers and a model of the servers, with seeded delays, lost messages, elections and kills.
//!
//! The database is a counter that each write transaction increments. A step is a millisecond.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::FutureExt;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use read_lease::{DURATION, HONOURED_FOR};
use sqlite_proto::LOCK_TTL;

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);
const CLIENTS_PER_WORKER: usize = 8;

impl Tenure {
    /// For the tests with a real clock.
    pub fn extend_lease(&mut self) {
        self.lease_expiry += Duration::from_secs(600);
    }
}

/// The leader, whose version is the counter.
#[derive(Default)]
struct Server {
    counter: u64,
    holder: Option<(u64, Duration)>,
    queue: VecDeque<u64>,
    first_write_at: Duration,
    commits: u64,
}

impl Server {
    fn take_lock(&mut self, worker: u64, now: Duration) -> Option<LockTerms> {
        let is_own = self.holder.is_some_and(|(holder, _)| holder == worker);
        if !is_own && !self.queue.contains(&worker) {
            self.queue.push_back(worker);
        }
        if !is_own && (self.holder.is_some_and(|(_, expiry)| now < expiry) || self.queue.front() != Some(&worker)) {
            return None;
        }

        self.queue.retain(|waiter| *waiter != worker);
        self.holder = Some((worker, now + LOCK_TTL));
        Some(LockTerms { lease_micros: DURATION.as_micros() as u64, is_contended: !self.queue.is_empty() })
    }

    fn unlock(&mut self, worker: u64) {
        self.holder.take_if(|(holder, _)| *holder == worker);
    }
}

enum Message {
    Lock,
    Commit { base: u64, counter: u64, keeps_lock: bool },
    Granted(u64, LockTerms),
    Committed(u64, Option<LockTerms>),
    Failed(Error),
}

/// A transaction that has read the counter.
struct Transaction {
    view: View,
    read: u64,
    is_write: bool,
    /// The highest counter that anyone had been shown when it began.
    visible: u64,
}

#[derive(Default)]
struct Worker {
    id: u64,
    tenure: Option<Tenure>,
    /// The message on its way, its arrival, and the time at which its request was sent.
    message: Option<(Message, Duration, Duration)>,
    running: Option<(Transaction, Duration)>,
    finished: Vec<Transaction>,
    acknowledged: u64,
}

struct Simulation {
    random: StdRng,
    now: Duration,
    server: Server,
    has_faults: bool,
    /// The highest counter that a finished transaction has written or read.
    visible: u64,
    /// The values that acknowledged transactions have written.
    written: Vec<u64>,
}

fn version(counter: u64) -> Version {
    Version { id: counter, size: 1, generation: 0 }
}

fn counter_in(pages: &Pages) -> u64 {
    u64::from_be_bytes(pages[&0][..].try_into().unwrap())
}

impl Simulation {
    fn is_fault(&mut self, one_in: u32) -> bool {
        self.has_faults && self.random.random_ratio(1, one_in)
    }

    fn delay(&mut self) -> Duration {
        let milliseconds_max = if self.is_fault(50) { 2000 } else { 3 };
        self.now + MILLISECOND * self.random.random_range(1..=milliseconds_max)
    }

    fn begin(&mut self, worker: &mut Worker) {
        let tenure = worker.tenure.as_ref().unwrap();
        let view = tenure.view();
        let read = view.groups.first().map_or(tenure.base().id, |pages| counter_in(pages));
        let transaction = Transaction { view, read, is_write: self.random.random_ratio(3, 4), visible: self.visible };
        worker.running = Some((transaction, if self.is_fault(20) { self.delay() } else { self.now }));
    }

    fn deliver(&mut self, worker: &mut Worker) {
        let Some((message, _, sent_at)) = worker.message.take_if(|(_, arrival, _)| *arrival <= self.now) else {
            return;
        };
        let now = self.now;
        let tenure = worker.tenure.as_mut().unwrap();
        let next = match message {
            Message::Lock => match self.server.take_lock(worker.id, now) {
                Some(terms) => Message::Granted(self.server.counter, terms),
                None => Message::Lock,
            },
            Message::Commit { base, counter, keeps_lock } => self.commit(worker.id, base, counter, keeps_lock),
            Message::Granted(counter, terms) => {
                tenure.grant(version(counter), Some(terms), sent_at, now);
                // The first transaction was invoked before the lock was requested.
                self.begin(worker);
                worker.running.iter_mut().for_each(|(transaction, _)| transaction.visible = 0);
                return;
            }
            Message::Committed(counter, terms) => {
                return tenure.acknowledge(TransactionId::default(), version(counter), terms, sent_at, now);
            }
            Message::Failed(error) => return tenure.fail(error),
        };
        worker.message = Some((next, self.delay(), sent_at));
    }

    fn commit(&mut self, worker: u64, base: u64, counter: u64, keeps_lock: bool) -> Message {
        let unknown = Message::Failed(Error::UnknownOutcome(Error::Unavailable("lost".to_owned()).into()));
        if self.is_fault(100) || base != self.server.counter {
            self.server.queue.retain(|waiter| *waiter != worker);
            self.server.unlock(worker);
            return if base == self.server.counter { unknown } else { Message::Failed(Error::Conflict) };
        }
        let terms = self.server.take_lock(worker, self.now).filter(|_| self.now >= self.server.first_write_at);
        if terms.is_none() {
            return Message::Commit { base, counter, keeps_lock };
        }

        self.server.counter = counter;
        self.server.commits += 1;
        if !keeps_lock {
            self.server.unlock(worker);
        }
        if self.is_fault(100) { unknown } else { Message::Committed(counter, terms.filter(|_| keeps_lock)) }
    }

    fn run_transactions(&mut self, worker: &mut Worker) {
        while let Some(tenure) = &mut worker.tenure {
            if let Some((mut transaction, _)) = worker.running.take_if(|(_, end)| *end <= self.now) {
                let page = Page { number: 0, data: Bytes::copy_from_slice(&(transaction.read + 1).to_be_bytes()) };
                if !transaction.is_write || tenure.defer(&mut transaction.view, [page].into_iter(), 1, 0).is_ok() {
                    worker.finished.push(transaction);
                }
                tenure.end(self.now);
            }

            let is_free = worker.running.is_none() && tenure.phase != Phase::Requested;
            if !(is_free && worker.finished.len() < CLIENTS_PER_WORKER && tenure.begin(self.now)) {
                return;
            }
            self.begin(worker);
        }
    }

    fn check_results(&mut self, worker: &mut Worker) {
        worker.finished.retain(|Transaction { view, read, is_write, visible }| {
            let outcome = view.receipt.clone().map_or(Some(Ok(())), |receipt| receipt.wait().now_or_never());
            if outcome == Some(Ok(())) {
                let counter = read + u64::from(*is_write);
                assert!(counter <= self.server.counter, "{counter} is not durable");
                assert!(read >= visible, "read {read} after {visible} was visible");

                self.visible = self.visible.max(counter);
                self.written.extend(is_write.then_some(counter));
                worker.acknowledged += 1;
            }
            outcome.is_none()
        });
    }

    fn drive(&mut self, worker: &mut Worker) {
        let Some(tenure) = &mut worker.tenure else {
            worker.tenure = Some(Tenure::new(TransactionId::default()));
            worker.message = Some((Message::Lock, self.delay(), self.now));
            return;
        };
        assert!(!tenure.is_current(self.now) || tenure.base().id == self.server.counter, "a plain read is stale");
        if worker.message.is_some() {
            return;
        }

        match tenure.step(self.now, worker.finished.len() < CLIENTS_PER_WORKER) {
            Step::Wait(deadline) => assert!(deadline.is_none_or(|deadline| deadline > self.now)),
            Step::Commit { base_version, pages, keeps_lock, .. } => {
                let commit = Message::Commit { base: base_version, counter: counter_in(&pages), keeps_lock };
                worker.message = Some((commit, self.delay(), self.now));
            }
            Step::End { needs_unlock } => {
                worker.tenure = None;
                if needs_unlock {
                    self.server.unlock(worker.id);
                }
            }
        }
    }
}

/// Returns the number of commits, and that of each worker's acknowledged transactions.
fn simulate(seed: u64, workers: u64, has_faults: bool) -> (u64, Vec<u64>) {
    let mut simulation = Simulation {
        random: StdRng::seed_from_u64(seed),
        now: Duration::ZERO,
        server: Server::default(),
        has_faults,
        visible: 0,
        written: Vec::new(),
    };
    let mut workers: Vec<_> = (0..workers).map(|id| Worker { id, ..Worker::default() }).collect();

    for _ in 0..20_000 {
        simulation.now += MILLISECOND;
        if simulation.is_fault(2000) {
            let Server { counter, commits, .. } = simulation.server;
            simulation.server =
                Server { counter, commits, first_write_at: simulation.now + HONOURED_FOR, ..Server::default() };
        }

        for worker in &mut workers {
            if simulation.is_fault(10_000) {
                simulation.server.queue.retain(|waiter| *waiter != worker.id);
                *worker =
                    Worker { id: simulation.random.random(), acknowledged: worker.acknowledged, ..Worker::default() };
            }
            simulation.deliver(worker);
            simulation.run_transactions(worker);
            simulation.check_results(worker);
            simulation.drive(worker);
        }
    }

    simulation.written.sort_unstable();
    assert!(simulation.written.is_sorted_by(|left, right| left < right), "seed {seed}: an increment was lost");
    (simulation.server.commits, workers.iter().map(|worker| worker.acknowledged).collect())
}

#[test]
fn acknowledged_transactions_are_durable_and_fresh_despite_faults() {
    let acknowledged: u64 = (0..30).flat_map(|seed| simulate(seed, 1 + seed % 3, true).1).sum();
    assert!(acknowledged > 10_000, "{acknowledged}");
}

#[test]
fn busy_workers_share_the_lock_equally_and_their_transactions_share_commits() {
    for workers in 1..=3 {
        let (commits, acknowledged) = simulate(0, workers, false);
        let total: u64 = acknowledged.iter().sum();

        assert!(total > 3 * commits, "{total} transactions in {commits} commits");
        assert!(acknowledged.iter().all(|count| count * workers * 10 > total * 9), "{acknowledged:?}");
    }
}
