//! Tests of memory accounting, on tokio's paused clock.

use futures::{FutureExt, future::join_all};
use proptest::prelude::*;
use wasmtime::ResourceLimiterAsync;

use super::{testing::MIB, *};

fn request(budget: &Arc<MemoryBudget>, is_evictable: bool) -> Account {
    let evictable = Evictable::default();
    evictable.set(is_evictable);
    budget.open_account(Policy::Request(evictable))
}

/// Simulates a request that allocates `steps` with a millisecond of work after each, and is retried when evicted.
async fn serve(budget: &Arc<MemoryBudget>, limit: u64, steps: &[u64], is_evictable: bool) -> Result<(), GrowError> {
    'attempt: loop {
        let account = request(budget, is_evictable);
        for bytes in steps {
            match account.grow(*bytes).await {
                Err(GrowError::Evicted) => continue 'attempt,
                result => result?,
            }
            assert!(budget.used() <= limit);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        return Ok(());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(22), ..ProptestConfig::default() })]

    #[test]
    fn requests_within_half_of_the_limit_all_succeed(
        requests in prop::collection::vec(prop::collection::vec(1..=100_u64, 1..=5), 1..60),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let budget = MemoryBudget::with_limit(Some(1000));

        let results = runtime.block_on(join_all(requests.iter().map(|steps| serve(&budget, 1000, steps, false))));

        prop_assert!(results.iter().all(Result::is_ok), "{results:?}");
        prop_assert_eq!(budget.used(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn burst_of_oversized_retriable_requests_runs_one_at_a_time() {
    let budget = MemoryBudget::with_limit(Some(32));

    let results = join_all((0..50).map(|_| serve(&budget, 32, &[1, 24], true))).await;

    assert_eq!(results, [Ok(()); 50]);
}

#[tokio::test(start_paused = true)]
async fn runaway_request_fails_soon_although_another_hangs() {
    let budget = MemoryBudget::with_limit(Some(32));
    let hanging = request(&budget, false);
    hanging.grow(2).await.expect("fits");
    let start = Instant::now();

    let others = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        join_all((0..50).map(|_| serve(&budget, 32, &[1, 1], false))).await
    };
    let (runaway, others) = tokio::join!(serve(&budget, 32, &[1; 40], true), others);

    assert!(matches!(runaway, Err(GrowError::OutOfMemory(_))), "{runaway:?}");
    assert_eq!(others, [Ok(()); 50]);
    // One stall for the runaway request, and one for the hanging one.
    assert!(start.elapsed() < 3 * STALL_TIMEOUT, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn burst_succeeds_while_the_largest_instance_hangs() {
    let budget = MemoryBudget::with_limit(Some(32));
    let hanging = request(&budget, false);
    hanging.grow(6).await.expect("fits");

    let results = join_all((0..100).map(|_| serve(&budget, 32, &[1, 2, 2], false))).await;

    assert_eq!(results, [Ok(()); 100]);
}

#[tokio::test(start_paused = true)]
async fn waiting_ends_after_the_timeout() {
    let budget = MemoryBudget::with_limit(Some(10));
    let holder = request(&budget, false);
    holder.grow(8).await.expect("fits");
    let start = Instant::now();

    assert_eq!(request(&budget, false).grow(4).await, Err(GrowError::Timeout));
    assert_eq!((start.elapsed(), budget.used()), (WAIT_TIMEOUT, 8));
}

#[tokio::test(start_paused = true)]
async fn raising_the_limit_wakes_waiters() {
    let budget = MemoryBudget::with_limit(Some(10));
    let holder = request(&budget, false);
    let waiter = request(&budget, false);
    holder.grow(8).await.expect("fits");

    let raise = budget.contended().map(|()| budget.set_limits(Limits { memory_bytes: Some(20), ..Limits::default() }));

    assert_eq!(tokio::join!(waiter.grow(4), raise).0, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn nested_request_runs_while_its_callers_fill_their_share() {
    let budget = MemoryBudget::with_limit(Some(10));
    let callers: Vec<_> = (0..6).map(|_| request(&budget, false)).collect();
    for caller in &callers {
        caller.grow(1).await.expect("fits");
    }

    assert_eq!(request(&budget, false).grow(1).now_or_never(), None);
    assert_eq!(budget.open_account(Policy::Priority).grow(1).now_or_never(), Some(Ok(())));
}

#[tokio::test]
async fn host_memory_and_commands_share_the_limit() {
    let budget = MemoryBudget::with_limit(Some(16 * MIB));
    let command = budget.open_account(Policy::Command);
    let buffer = budget.reserve(10 << 20).expect("fits");

    let expected = OutOfMemory::Limit { used: 10 * MIB, requested: 7 * MIB, limit: 16 * MIB };
    assert_eq!(command.grow(7 * MIB).await, Err(expected.into()));
    assert!(budget.reserve(11 << 20).is_err());

    drop(buffer);
    assert_eq!(command.grow(16 * MIB).await, Ok(()));
}

#[tokio::test]
async fn limiter_charges_initial_memory_once_and_respects_the_modules_maximum() {
    let budget = MemoryBudget::with_limit(None);
    let mut limiter = Limiter::admit(budget.open_account(Policy::Command), 100, InstanceLimit::Slot(1 << 20))
        .await
        .expect("unlimited");

    assert!(limiter.memory_growing(0, 100, None).await.expect("no trap"));
    assert!(limiter.memory_growing(100, 150, Some(200)).await.expect("no trap"));
    assert!(!limiter.memory_growing(150, 250, Some(200)).await.expect("no trap"));
    assert_eq!(budget.used(), 150);

    drop(limiter);
    assert_eq!(budget.used(), 0);
}

#[tokio::test]
async fn growth_beyond_the_slot_is_an_oom_kill_that_names_the_option() {
    let budget = MemoryBudget::with_limit(None);
    let mut limiter = Limiter::admit(budget.open_account(Policy::Command), 100, InstanceLimit::Slot(1 << 20))
        .await
        .expect("unlimited");
    assert!(limiter.memory_growing(0, 1 << 20, None).await.expect("no trap"));

    let error = limiter.memory_growing(1 << 20, 2 << 20, None).await.expect_err("the slot is full");

    let status = crate::ExitStatus::from_error(&error);
    assert_eq!(status.reason, "OOMKilled");
    assert!(status.message.ends_with("1Mi (--wasm-max-memory)"), "{status:?}");
    assert_eq!(budget.used(), 1 << 20);
}

#[tokio::test(start_paused = true)]
async fn requests_leave_room_for_a_probe_and_for_connections() {
    let running_requests = |budget: &Arc<MemoryBudget>| {
        let admit = || Some(request(budget, false)).filter(|account| account.grow(28 * MIB).now_or_never().is_some());
        std::iter::from_fn(admit).collect::<Vec<_>>()
    };
    let budget = MemoryBudget::with_limit(Some(64 * MIB));
    assert_eq!(running_requests(&budget).len(), 2);

    budget.resize_connection(0, 10 * MIB);
    assert_eq!(budget.used(), 10 * MIB);
    assert_eq!(running_requests(&budget).len(), 1);
    budget.resize_connection(10 * MIB, 0);

    budget.record_probe(28 * MIB);
    let running = running_requests(&budget);
    assert_eq!(running.len(), 1);
    assert_eq!(budget.open_account(Policy::Priority).grow(28 * MIB).now_or_never(), Some(Ok(())));
}
