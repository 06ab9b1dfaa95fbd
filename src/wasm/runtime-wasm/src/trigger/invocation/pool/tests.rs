//! The pool's guarantees, in the [simulation](super::simulation).

use std::sync::atomic::Ordering::Relaxed;

use futures::{future::join_all, poll};
use proptest::{prelude::*, test_runner::RngSeed};
use tokio::time::timeout;

use super::{
    simulation::{App, LOAD_MS, MS, Request},
    *,
};

const UNLIMITED: usize = 1000;
const SECOND: Duration = Duration::from_secs(1);

fn short() -> Request {
    Request::new(2, 0)
}

fn probe() -> Request {
    Request { class: RequestClass { is_probe: true, has_priority: true }, ..short() }
}

async fn warm_app(cores: usize, instances_max: usize) -> App {
    let app = App::new(cores, instances_max);
    app.serve(short()).await;
    sleep(SECOND).await;
    app
}

/// Returns the result of `work`, which starts after `background` has run for a second.
async fn beside<T>(background: impl Future, work: impl Future<Output = T>) -> T {
    let delayed = async {
        sleep(SECOND).await;
        work.await
    };
    tokio::select! {
        _ = background => panic!("the work has waited for all of the background load"),
        output = delayed => output,
    }
}

#[tokio::test(start_paused = true)]
async fn requests_to_a_slow_server_finish_together() {
    let app = warm_app(8, UNLIMITED).await;

    let time = app.load(100, 1, Request::new(1, 1000)).await;

    // Loading the instances takes 625 ms on each core.
    assert!(time < 1850 * MS, "{time:?}");
    assert_eq!(app.loads(), 100);
}

#[tokio::test(start_paused = true)]
async fn many_short_waits_fill_a_single_core() {
    let app = warm_app(1, UNLIMITED).await;

    let time = app.load(32, 20, Request { rounds: 5, ..Request::new(1, 3) }).await;

    // The requests compute for 3.2 s, and would take 12.8 s in one instance.
    assert!(time < 4 * SECOND, "{time:?}");
    assert!(app.loads() <= 6, "{}", app.loads());
}

#[tokio::test(start_paused = true)]
async fn endless_calls_do_not_starve_the_queue() {
    let app = warm_app(2, UNLIMITED).await;

    let latency = beside(app.load(4, 1, Request::new(60_000, 0)), app.serve(short())).await;

    assert!(latency < 4 * LOAD_MS * MS, "{latency:?}");
}

#[tokio::test(start_paused = true)]
async fn probe_overtakes_the_queue() {
    let app = warm_app(2, UNLIMITED).await;

    let latency = beside(app.load(200, 1, Request::new(40, 0)), app.serve(probe())).await;

    assert!(latency < 50 * MS, "{latency:?}");
}

#[tokio::test(start_paused = true)]
async fn busy_pool_frees_memory_for_another_component() {
    let app = warm_app(2, 3).await;

    let admission = async { timeout(100 * MS, app.node().admit(0)).await };

    assert!(beside(app.load(16, 100, Request::new(1, 20)), admission).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn idle_pool_frees_memory_for_another_component() {
    let app = warm_app(2, 1).await;

    assert!(timeout(MS, app.node().admit(0)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiter_returns_its_instance() {
    let app = warm_app(1, 1).await;
    let mut running = Box::pin(app.serve(short()));
    let mut cancelled = Box::pin(app.serve(short()));
    assert!(poll!(&mut running).is_pending() && poll!(&mut cancelled).is_pending());

    running.await;
    drop(cancelled);

    app.serve(short()).await;
    assert_eq!(app.loads(), 1);
}

#[tokio::test(start_paused = true)]
async fn most_recent_instance_outlives_the_surplus() {
    let app = App::new(3, UNLIMITED);
    let started = Instant::now();
    join_all([0, 1000, 2000].map(|io_ms| app.serve(Request::new(1, io_ms)))).await;

    for (second, instances) in [(10, 3), (11, 2), (12, 1), (1000, 1)] {
        sleep_until(started + second * SECOND).await;
        assert_eq!(app.instances(), instances, "after {second} s");
    }
}

#[tokio::test(start_paused = true)]
async fn no_instance_stays_warm_without_spare_capacity() {
    let app = warm_app(2, UNLIMITED).await;
    app.node().has_spare_capacity.store(false, Relaxed);

    sleep(IDLE_TIMEOUT - 2 * SECOND).await;
    assert_eq!(app.instances(), 1);
    sleep(2 * SECOND).await;
    assert_eq!(app.instances(), 0);
}

#[tokio::test(start_paused = true)]
async fn instance_that_is_costly_to_load_stays_until_its_memory_is_needed() {
    let app = warm_app(2, 1).await;

    sleep(100 * WARM_TIMEOUT).await;
    assert_eq!(app.serve(short()).await, 2 * MS);

    sleep(100 * WARM_TIMEOUT).await;
    assert!(timeout(MS, app.node().admit(0)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn probes_use_a_cheap_warm_instance_until_it_expires() {
    let app = App::new(2, UNLIMITED);
    app.node().load_ms.store(1, Relaxed);
    app.serve(short()).await;
    sleep(SECOND).await;

    for _ in 0..30 {
        app.serve(probe()).await;
        sleep(WARM_TIMEOUT / 30).await;
    }
    assert_eq!((app.loads(), app.instances()), (1, 0));

    app.serve(probe()).await;
    assert_eq!((app.loads(), app.instances()), (2, 0));
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn simulate(scenario: impl Future<Output = ()>) {
    scenario.await;
}

/// Generates requests, each with its arrival in milliseconds.
fn arrivals(io_ms: impl Strategy<Value = u32>) -> impl Strategy<Value = Vec<(u32, Request)>> {
    let request = (1..10_u32, io_ms).prop_map(|(cpu_ms, io_ms)| Request::new(cpu_ms, io_ms));
    prop::collection::vec((0..300_u32, request), 1..100)
}

/// Returns the latencies.
async fn serve_all(app: &App, arrivals: &[(u32, Request)]) -> Vec<Duration> {
    let client = async |&(arrival, request): &(u32, Request)| {
        sleep(arrival * MS).await;
        timeout(60 * SECOND, app.serve(request)).await.expect("no request starves")
    };
    join_all(arrivals.iter().map(client)).await
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(33), ..ProptestConfig::default() })]

    #[test]
    fn requests_without_io_get_at_most_one_instance_per_core(cores in 1..5_usize, arrivals in arrivals(Just(0))) {
        simulate(async {
            let app = warm_app(cores, UNLIMITED).await;
            serve_all(&app, &arrivals).await;
            assert!(app.loads() <= cores, "{}", app.loads());
        });
    }

    #[test]
    fn waiters_never_evict_their_own_instances(cores in 1..5_usize, limit in 1..6_usize, arrivals in arrivals(0..100_u32)) {
        simulate(async {
            let app = App::new(cores, limit);
            serve_all(&app, &arrivals).await;
            assert_eq!(app.loads(), app.instances());
        });
    }

    #[test]
    fn request_waits_only_for_earlier_ones(cores in 1..5_usize, arrivals in arrivals(0..20_u32)) {
        simulate(async {
            let latencies = serve_all(&warm_app(cores, 1).await, &arrivals).await;

            for ((arrival, _), latency) in arrivals.iter().zip(latencies) {
                let earlier = arrivals.iter().filter(|(other, _)| other <= arrival);
                let work: u32 = earlier.map(|(_, request)| request.cpu_ms + request.io_ms).sum();
                assert!(latency <= work * MS, "{latency:?} for {work} ms of work");
            }
        });
    }

    #[test]
    fn traps_and_cancellations_starve_no_request_and_leak_nothing(
        cores in 1..5_usize,
        limit in 1..20_usize,
        mut faulty in arrivals(0..100_u32),
        cancelled_after in 0..500_u32,
        others in arrivals(0..100_u32),
    ) {
        for (_, request) in faulty.iter_mut().step_by(2) {
            request.traps = true;
        }

        simulate(async {
            let app = App::new(cores, limit);
            let _ = tokio::join!(timeout(cancelled_after * MS, serve_all(&app, &faulty)), serve_all(&app, &others));

            app.node().has_spare_capacity.store(false, Relaxed);
            sleep(WARM_TIMEOUT + SECOND).await;
            assert_eq!((app.instances(), Arc::strong_count(&app.0)), (0, 1));
            assert_eq!(app.load(cores.min(limit), 1, Request::new(0, 0)).await, LOAD_MS * MS);
        });
    }
}
