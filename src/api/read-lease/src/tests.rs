//! Holders and tables on a simulated network, in virtual time.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use futures::FutureExt;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::*;
use crate::{
    holder::READS_TO_ACQUIRE,
    table::{POLL_DURATION, SHORT_DURATION},
};

const RESOURCE: &str = "uid/default";
const MILLISECOND: Duration = Duration::from_millis(1);

/// The holders' clock, which runs slower than the leader's.
pub(crate) fn uptime() -> Duration {
    thread_local!(static START: Instant = Instant::now());
    START.with(Instant::elapsed).mul_f64(0.92)
}

type Cache = Arc<Holder<Option<u64>>>;

/// A replicated counter.
struct Cluster {
    leader: Mutex<Arc<Table>>,
    value: AtomicU64,
    round_trips: AtomicU64,
    hits: AtomicU64,
    reported_hits: AtomicU64,
    random: Mutex<StdRng>,
    /// The probability that a message is lost, and again that it is delayed.
    fault_rate: f64,
}

impl Cluster {
    fn new(seed: u64, fault_rate: f64) -> Arc<Self> {
        Arc::new(Self {
            leader: Mutex::new(Table::new(0, Instant::now())),
            value: AtomicU64::new(0),
            round_trips: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            reported_hits: AtomicU64::new(0),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            fault_rate,
        })
    }

    fn holder(self: &Arc<Self>) -> Cache {
        let cluster = self.clone();
        // In a task, so that a call arrives even if its caller has given up.
        Holder::new(move |call| tokio::spawn(cluster.clone().serve(call)).map(Result::unwrap_or_default).boxed())
    }

    async fn serve(self: Arc<Self>, call: LeaseCall) -> Grant {
        self.round_trips.fetch_add(1, Relaxed);
        self.reported_hits.fetch_add(call.hits.into(), Relaxed);
        let table = self.table();
        self.transmit().await;
        if self.is_faulty() {
            return Grant::default();
        }

        let confirm = async {
            let is_leader = self.is_leader(&table);
            self.transmit().await;
            is_leader
        };
        let grant = table.serve(RESOURCE, call, confirm).await;
        self.transmit().await;
        if self.is_faulty() { Grant::default() } else { grant }
    }

    /// Reads the counter, and asserts that a cached value is current.
    async fn read(&self, holder: &Cache) {
        match holder.read(|cached| *cached) {
            Ok(cached) => {
                assert_eq!(cached, self.value.load(Relaxed), "stale read");
                self.hits.fetch_add(1, Relaxed);
            }
            Err(miss) => {
                self.round_trips.fetch_add(1, Relaxed);
                let value = self.value.load(Relaxed);
                self.transmit().await;
                holder.fill(miss, |cached| *cached = Some(value));
            }
        }
    }

    async fn read_repeatedly(&self, holder: &Cache, count: u32, interval: Duration) {
        for _ in 0..count {
            self.read(holder).await;
            sleep(interval).await;
        }
    }

    /// Increments the counter unless the leader changes, and returns how long leases delayed that.
    async fn write(&self) -> Duration {
        let table = self.table();
        let started = Instant::now();
        let _permit = table.begin_write(RESOURCE, None).await;
        let delay = started.elapsed();

        if self.is_faulty() {
            self.transmit().await;
        }
        self.value.fetch_add(u64::from(self.is_leader(&table)), Relaxed);
        delay
    }

    fn elect(&self) {
        let first_id = self.random.lock().random();
        *self.leader.lock() = Table::new(first_id, Instant::now() + HONOURED_FOR);
    }

    fn table(&self) -> Arc<Table> {
        self.leader.lock().clone()
    }

    fn is_leader(&self, table: &Arc<Table>) -> bool {
        Arc::ptr_eq(table, &self.table())
    }

    fn is_faulty(&self) -> bool {
        self.random.lock().random_bool(self.fault_rate)
    }

    fn random_duration(&self, milliseconds_max: u32) -> Duration {
        MILLISECOND * self.random.lock().random_range(1..=milliseconds_max)
    }

    async fn transmit(&self) {
        sleep(self.random_duration(if self.is_faulty() { 1500 } else { 1 })).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cached_reads_are_current_despite_delays_losses_clock_drift_and_elections() {
    for seed in 0..20 {
        let cluster = Cluster::new(seed, 0.05);
        let holders = [cluster.holder(), cluster.holder(), cluster.holder()];
        let mut readers = JoinSet::new();
        for holder in holders.iter().cycle().take(6) {
            let holder = holder.clone();
            let cluster = cluster.clone();
            readers.spawn(async move {
                for _ in 0..1000 {
                    cluster.read_repeatedly(&holder, 1, cluster.random_duration(60)).await;
                }
            });
        }

        for round in 0..20 {
            sleep(cluster.random_duration(3000)).await;
            if round % 3 == 0 {
                cluster.elect();
            }
            if round % 4 == 0 {
                holders[0].release();
            }
            let delay = cluster.write().await;
            assert!(delay <= HONOURED_FOR + MILLISECOND, "seed {seed}: a write waited for {delay:?}");
        }

        while let Some(result) = readers.join_next().await {
            assert!(result.is_ok(), "seed {seed}: {result:?}");
        }
        assert!(cluster.hits.load(Relaxed) > 0, "seed {seed} never used a lease");
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_reads_cost_only_the_renewals_and_an_idle_holder_nothing() {
    let cluster = Cluster::new(0, 0.0);
    let holder = cluster.holder();
    cluster.read_repeatedly(&holder, READS_TO_ACQUIRE + 1, 50 * MILLISECOND).await;

    cluster.round_trips.store(0, Relaxed);
    cluster.read_repeatedly(&holder, 1000, POLL_DURATION / 100).await;
    assert_eq!(cluster.hits.load(Relaxed), 1000);
    assert!(cluster.round_trips.load(Relaxed) <= 11, "{:?} round trips", cluster.round_trips);

    sleep(2 * QUIET_PERIOD).await;
    cluster.round_trips.store(0, Relaxed);
    sleep(2 * QUIET_PERIOD).await;
    assert_eq!(cluster.round_trips.load(Relaxed), 0);
    assert_eq!(cluster.write().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn reads_that_are_rarer_than_renewals_request_no_lease() {
    let cluster = Cluster::new(0, 0.0);
    cluster.read_repeatedly(&cluster.holder(), 20, POLL_DURATION * 3 / 2).await;
    assert_eq!(cluster.round_trips.load(Relaxed), 20);
}

#[tokio::test(start_paused = true)]
async fn every_hit_is_reported_once() {
    let cluster = Cluster::new(0, 0.0);
    cluster.read_repeatedly(&cluster.holder(), 100, 10 * MILLISECOND).await;
    sleep(QUIET_PERIOD).await;

    assert!(cluster.hits.load(Relaxed) > 0);
    assert_eq!(cluster.reported_hits.load(Relaxed), cluster.hits.load(Relaxed));
}

#[tokio::test(start_paused = true)]
async fn holder_outlives_the_runtime_of_its_task() {
    let cluster = Cluster::new(0, 0.0);
    let holder = cluster.holder();
    let other = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for _ in 0..READS_TO_ACQUIRE {
        let _context = other.enter();
        assert!(holder.read(|cached| *cached).is_err());
    }
    other.shutdown_background();

    cluster.read_repeatedly(&holder, 20, 10 * MILLISECOND).await;
    assert!(cluster.hits.load(Relaxed) > 0);
}

#[tokio::test(start_paused = true)]
async fn write_revokes_a_lease_in_one_round_trip() {
    let cluster = Cluster::new(0, 0.0);
    let holder = cluster.holder();
    cluster.read_repeatedly(&holder, 20, 10 * MILLISECOND).await;

    let delay = cluster.write().await;
    assert!((MILLISECOND..10 * MILLISECOND).contains(&delay), "{delay:?}");
    cluster.read(&holder).await;
}

#[tokio::test(start_paused = true)]
async fn read_modify_write_loop_requests_no_lease() {
    let cluster = Cluster::new(0, 0.0);
    let holder = cluster.holder();
    for _ in 0..100 {
        holder.release();
        assert_eq!(cluster.write().await, Duration::ZERO);
        cluster.read_repeatedly(&holder, 10, MILLISECOND).await;
    }
    assert_eq!(cluster.round_trips.load(Relaxed), 1000);
}

#[tokio::test(start_paused = true)]
async fn lease_is_bound_to_its_resource_and_a_dead_holder_delays_one_write() {
    let cluster = Cluster::new(0, 0.0);
    let table = cluster.table();
    let id = Some(table.serve(RESOURCE, LeaseCall::default(), async { true }).await.id);
    for is_release in [false, true] {
        assert_eq!(table.serve("other", LeaseCall { id, is_release, hits: 0 }, async { true }).await, Grant::default());
    }

    assert!(table.begin_write("other", None).now_or_never().is_some());
    assert!(cluster.write().await >= HONOURED_FOR);
    assert_eq!(cluster.write().await, Duration::ZERO);
    assert_eq!(table.serve(RESOURCE, LeaseCall::default(), async { true }).await, Grant::default());
}

#[tokio::test(start_paused = true)]
async fn leases_are_bounded() {
    let table = Table::new(0, Instant::now());
    for count in 0..=LEASES_MAX {
        let grant = table.serve(RESOURCE, LeaseCall::default(), async { true }).await;
        assert_eq!(grant.micros > 0, count < LEASES_MAX);
    }
}

fn client(id: u64, sequence: u64) -> Client {
    Client { id, sequence }
}

#[tokio::test(start_paused = true)]
async fn commit_waits_for_every_short_lease_that_is_still_in_use() {
    for (holder, must_wait) in [(client(2, 0), true), (client(1, 4), false), (client(1, 5), true)] {
        let started = Instant::now();
        let table = Table::new(0, started);
        assert_eq!(table.grant_short(RESOURCE, holder), Some(SHORT_DURATION));
        table.begin_write(RESOURCE, Some(client(1, 5))).await;
        assert_eq!(started.elapsed() >= SHORT_DURATION, must_wait, "{holder:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_writer_gets_a_short_lease_soon_after_a_commit() {
    let table = Table::new(0, Instant::now());
    let permit = table.begin_write(RESOURCE, Some(client(1, 1))).await;
    sleep(QUIET_PERIOD).await;
    assert_eq!(table.grant_short(RESOURCE, client(1, 1)), None, "the outcome is still unknown");
    drop(permit);

    table.begin_write(RESOURCE, Some(client(1, 2))).await;
    assert!(table.grant_short(RESOURCE, client(1, 2)).is_some());
    assert_eq!(table.grant_short(RESOURCE, client(2, 0)), None);
    sleep(QUIET_PERIOD).await;
    assert!(table.grant_short(RESOURCE, client(2, 0)).is_some());
}

#[tokio::test(start_paused = true)]
async fn exclusive_lease_delays_only_other_clients_and_ends_once_they_read() {
    let table = Table::new(0, Instant::now());
    assert_eq!(table.grant_exclusive(RESOURCE, 1), None);
    drop(table.begin_write(RESOURCE, Some(client(1, 1))).await);
    assert_eq!(table.grant_exclusive(RESOURCE, 2), None);
    assert_eq!(table.grant_exclusive(RESOURCE, 1), Some(SHORT_DURATION));

    let granted_at = Instant::now();
    drop(table.begin_write(RESOURCE, Some(client(1, 2))).await);
    table.reveal(RESOURCE, 1).await;
    assert_eq!(granted_at.elapsed(), Duration::ZERO);

    table.reveal(RESOURCE, 2).await;
    assert!(granted_at.elapsed() > SHORT_DURATION);
    assert_eq!(table.grant_exclusive(RESOURCE, 1), None);
}

#[tokio::test(start_paused = true)]
async fn exclusive_lease_delays_another_writer_and_the_reads_of_a_new_leader() {
    let table = Table::new(0, Instant::now());
    drop(table.begin_write(RESOURCE, Some(client(1, 1))).await);
    assert!(table.grant_exclusive(RESOURCE, 1).is_some());

    let granted_at = Instant::now();
    drop(table.begin_write(RESOURCE, Some(client(2, 1))).await);
    assert!(granted_at.elapsed() > SHORT_DURATION);

    let elected_at = Instant::now();
    Table::new(0, elected_at + HONOURED_FOR).reveal(RESOURCE, 2).await;
    assert!((SHORT_DURATION..2 * SHORT_DURATION).contains(&elected_at.elapsed()));
}
