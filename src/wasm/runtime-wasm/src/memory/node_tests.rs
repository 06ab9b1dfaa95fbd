//! Tests of the node's budget. Each simulated process has its own [`NodeMemory`], and they share only a real pipe.

use std::{hint::black_box, ops::RangeInclusive, pin::pin};

use futures::future::join_all;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use tokio::time::{sleep, timeout};
use wasmtime::ResourceLimiterAsync;

use super::{
    testing::{MIB, TestNode},
    *,
};

const CAPACITY: u64 = 512 * MIB;
/// The floor of a container within its request.
const FLOOR_MIN: u64 = 16 * MIB;
/// No process's allowance is larger.
const ALLOWANCE_MAX: u64 = CAPACITY / 16;
const PROCESSES: usize = 3;
const INSTANCES: usize = 9;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Begins a time slice if none is running, and grows by this many MiB.
    Grow(u64),
    /// Begins a time slice if none is running, and touches all memory.
    Fill,
    Yield,
    Exit,
}

/// Steps of the instances by index, each after a delay in milliseconds.
fn steps(mebibytes: RangeInclusive<u64>) -> impl Strategy<Value = Vec<(usize, u64, Step)>> {
    let step = prop_oneof![
        3 => mebibytes.prop_map(Step::Grow),
        3 => Just(Step::Fill),
        2 => Just(Step::Yield),
        1 => Just(Step::Exit),
    ];
    vec((0..INSTANCES, 0..8_u64, step), 1..150)
}

#[derive(Default)]
struct Instance {
    size: u64,
    resident: u64,
    is_running: bool,
    grant: Grant,
}

impl Instance {
    /// Grows by `growth`, or ends the time slice if that is denied.
    fn acquire(&mut self, process: &NodeMemory, growth: u64, is_within_request: bool, now: Instant) {
        let size = self.size + growth;
        let excess = if is_within_request { 0 } else { size.max(1) };
        let demand = Demand { growth, untouched: size - self.resident, size, excess, can_wait: true };

        self.is_running = process.acquire(&mut self.grant, demand, now).is_ok();
        if self.is_running {
            self.size = size;
        }
    }
}

/// Runs `steps`, checks that they leak no claim, and returns the most resident memory. The instances with an even index are within their
/// request. Unless `is_parallel`, a process runs one instance at a time.
fn simulate(steps: &[(usize, u64, Step)], is_parallel: bool) -> u64 {
    let node = TestNode::new(CAPACITY);
    let processes = [(); PROCESSES].map(|()| node.process());
    let mut instances: [Instance; INSTANCES] = Default::default();
    let mut now = Instant::now();
    let mut peak = 0;

    for &(index, delay, step) in steps {
        now += Duration::from_millis(delay);
        let process = &processes[index % PROCESSES];
        for (other, instance) in instances.iter_mut().enumerate() {
            if !is_parallel && other != index && other % PROCESSES == index % PROCESSES {
                process.end_claim(&mut instance.grant);
                instance.is_running = false;
            }
        }

        let instance = &mut instances[index];
        let is_within_request = index.is_multiple_of(2);
        if matches!(step, Step::Grow(_) | Step::Fill) && !instance.is_running {
            instance.acquire(process, 0, is_within_request, now);
        }
        match step {
            Step::Grow(_) | Step::Fill if !instance.is_running => {}
            Step::Grow(mebibytes) => instance.acquire(process, mebibytes * MIB, is_within_request, now),
            Step::Fill => instance.resident = instance.size,
            Step::Yield => {
                process.end_claim(&mut instance.grant);
                instance.is_running = false;
            }
            Step::Exit => process.refund(&mut std::mem::take(instance).grant),
        }

        let resident = instances.iter().map(|instance| instance.resident).sum::<u64>();
        node.set_available(CAPACITY.saturating_sub(resident));
        peak = peak.max(resident);
    }

    for (index, instance) in instances.iter_mut().enumerate() {
        processes[index % PROCESSES].refund(&mut instance.grant);
    }
    node.set_available(CAPACITY);
    let mut last = Instance::default();
    last.acquire(&processes[0], CAPACITY - FLOOR_MIN, true, now + Duration::from_secs(1));
    assert!(last.is_running, "a claim was leaked");
    peak
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(60), ..ProptestConfig::default() })]

    #[test]
    fn concurrent_claims_never_cross_the_floor(steps in steps(40..=300)) {
        prop_assert!(simulate(&steps, true) <= CAPACITY - FLOOR_MIN);
    }

    #[test]
    fn small_grants_cross_the_floor_by_at_most_one_allowance_per_process(steps in steps(1..=120)) {
        prop_assert!(simulate(&steps, false) <= CAPACITY - FLOOR_MIN + PROCESSES as u64 * ALLOWANCE_MAX);
    }
}

fn best_effort(process: &Arc<NodeMemory>) -> Arc<MemoryBudget> {
    MemoryBudget::new(process.clone(), Limits { oom_score_adj: 1000, ..Limits::default() })
}

fn guaranteed(process: &Arc<NodeMemory>, limit: u64) -> Arc<MemoryBudget> {
    MemoryBudget::new(process.clone(), Limits { memory_bytes: Some(limit), oom_score_adj: -997, ..Limits::default() })
}

/// Runs a command that grows to `bytes` and then runs `rest`.
async fn run(budget: &Arc<MemoryBudget>, bytes: u64, rest: impl Future<Output = ()>) -> Result<(), OutOfMemory> {
    run_in(budget.open_account(Policy::Command), bytes, rest).await
}

async fn run_in(account: Account, bytes: u64, rest: impl Future<Output = ()>) -> Result<(), OutOfMemory> {
    let mut limiter = Limiter::admit(account, 0, InstanceLimit::Slot(4 << 30)).await.expect("nothing is allocated");
    let footprint = limiter.footprint();
    let guest = pin!(async {
        limiter.memory_growing(0, bytes as usize, None).await?;
        rest.await;
        Ok::<(), wasmtime::Error>(())
    });
    footprint.run(guest).await.map_err(|error| *error.downcast_ref::<OutOfMemory>().expect("out of memory"))
}

/// Causes page faults for `bytes` in the current time slice, and holds the memory. The C allocator never reuses a block of this size.
fn touch(bytes: u64) -> Vec<u8> {
    // A huge page would be a single fault.
    rustix::thread::disable_transparent_huge_pages(true).expect("disable huge pages");
    black_box(vec![1; bytes as usize])
}

#[tokio::test(start_paused = true)]
async fn growth_beyond_the_node_fails_at_once_whatever_the_limit() {
    let process = TestNode::new(CAPACITY).process();
    let start = Instant::now();

    for budget in [best_effort(&process), guaranteed(&process, 2 * CAPACITY)] {
        let result = run(&budget, 700 * MIB, async {}).await;

        assert!(matches!(result, Err(OutOfMemory::Node { available: CAPACITY, .. })), "{result:?}");
        assert_eq!((budget.used(), budget.peak()), (0, 0));
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn growth_beyond_the_limit_and_the_node_names_the_limit() {
    let budget = guaranteed(&TestNode::new(CAPACITY).process(), 16 * MIB);

    assert!(matches!(run(&budget, 700 * MIB, async {}).await, Err(OutOfMemory::Limit { .. })));
    assert!(matches!(budget.reserve(700 << 20), Err(OutOfMemory::Limit { .. })));
}

#[tokio::test(start_paused = true)]
async fn request_and_small_instances_get_memory_that_a_large_one_is_denied() {
    let node = TestNode::new(CAPACITY);
    node.set_available(120 * MIB);
    let process = node.process();

    assert!(matches!(run(&best_effort(&process), 100 * MIB, async {}).await, Err(OutOfMemory::Node { .. })));
    assert_eq!(run(&best_effort(&process), 10 * MIB, async {}).await, Ok(()));
    assert_eq!(run(&guaranteed(&process, 100 * MIB), 100 * MIB, async {}).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn host_buffers_count_against_the_node() {
    let node = TestNode::new(CAPACITY);
    node.set_available(300 * MIB);
    let [first, second] = [(); 2].map(|()| best_effort(&node.process()));

    let _buffer = first.reserve(100 << 20).expect("fits");
    node.set_available(200 * MIB);

    assert!(matches!(second.reserve(100 << 20), Err(OutOfMemory::Node { .. })));
    assert!(second.reserve(60 << 20).is_ok(), "the first buffer counts once");
}

#[tokio::test(start_paused = true)]
async fn guests_reserve_more_than_the_node_has_while_they_touch_little() {
    let budget = best_effort(&TestNode::new(CAPACITY).process());

    let results = join_all((0..20).map(|_| run(&budget, 200 * MIB, sleep(Duration::from_secs(1))))).await;

    assert_eq!(results, [Ok(()); 20]);
    assert_eq!(budget.peak(), 4000 * MIB);
}

#[tokio::test(start_paused = true)]
async fn request_fails_once_its_untouched_memory_no_longer_fits() {
    let node = TestNode::new(CAPACITY);
    let account = best_effort(&node.process()).open_account(Policy::Request(Evictable::default()));
    let others_allocate = async {
        node.set_available(150 * MIB);
        sleep(Duration::from_secs(1)).await;
    };

    let result = run_in(account, 200 * MIB, others_allocate).await;

    assert!(matches!(result, Err(OutOfMemory::Node { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn command_pauses_until_its_untouched_memory_fits_again() {
    let node = TestNode::new(CAPACITY);
    let budget = best_effort(&node.process());
    let others_allocate = async {
        node.set_available(150 * MIB);
        sleep(Duration::from_secs(1)).await;
    };
    let mut command = pin!(run(&budget, 200 * MIB, others_allocate));

    assert!(timeout(Duration::from_secs(60), &mut command).await.is_err());
    node.set_available(CAPACITY);
    assert_eq!(command.await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn guest_resumes_on_a_full_node_if_it_is_small_or_resident() {
    for bytes in [MIB, 64 * MIB] {
        let node = TestNode::new(CAPACITY);
        let budget = best_effort(&node.process());
        let fill = async {
            let _memory = touch(64 * MIB);
            node.set_available(10 * MIB);
            sleep(Duration::from_secs(1)).await;
        };

        assert_eq!(timeout(Duration::from_secs(2), run(&budget, bytes, fill)).await, Ok(Ok(())));
    }
}

#[test]
fn page_faults_count_only_up_to_the_resident_memory() {
    let process = TestNode::new(CAPACITY).process();

    assert_eq!(process.add_touched(4096), 4096);
    assert!(process.add_touched(1 << 40) < 1 << 39);
}

#[tokio::test(start_paused = true)]
async fn containers_beyond_their_request_leave_a_reserve() {
    let node = TestNode::new(CAPACITY);
    node.set_available(64 * MIB);
    let process = node.process();

    assert!(matches!(run(&best_effort(&process), MIB, async {}).await, Err(OutOfMemory::Node { .. })));
    assert_eq!(run(&guaranteed(&process, 48 * MIB), 48 * MIB, async {}).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn growth_succeeds_once_idle_instances_are_discarded() {
    let node = TestNode::new(CAPACITY);
    node.set_available(180 * MIB);
    let process = node.process();
    let budget = best_effort(&process);
    let discard = async {
        process.contended().await;
        node.set_available(330 * MIB);
    };

    let ((), result) = tokio::join!(biased; discard, run(&budget, 70 * MIB, async {}));

    assert_eq!(result, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn false_claim_stops_neither_a_container_within_its_request_nor_a_small_instance() {
    let node = TestNode::new(CAPACITY);
    let liar = peers::Peers::new(node.open_pipe());
    assert!(liar.publish(u64::MAX));
    let process = node.process();

    assert_eq!(run(&best_effort(&process), 2 * MIB, async {}).await, Ok(()));
    assert_eq!(run(&guaranteed(&process, 200 * MIB), 200 * MIB, async {}).await, Ok(()));
    assert!(matches!(run(&best_effort(&process), 200 * MIB, async {}).await, Err(OutOfMemory::Node { .. })));
}

#[test]
fn memory_is_low_below_a_tenth_of_the_capacity_with_a_minimum() {
    let is_low = |capacity: u64, available: u64| {
        let node = TestNode::new(capacity * MIB);
        node.set_available(available * MIB);
        node.process().is_low()
    };

    assert_eq!([is_low(512, 120), is_low(512, 140)], [true, false]);
    assert_eq!([is_low(8000, 700), is_low(8000, 900)], [true, false]);
}
