//! Runs a real pool on a paused clock, with simulated cores, memory and guests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, sleep},
};

use super::{Checkout, Grant, InstancePool, RequestClass, Resources};
use crate::cpu::Activity;

pub const MS: Duration = Duration::from_millis(1);
/// The CPU time that an instance's first request takes in addition, by default.
pub const LOAD_MS: u32 = 50;

/// A request computes, waits for I/O, and repeats that.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub cpu_ms: u32,
    pub io_ms: u32,
    pub rounds: u32,
    pub traps: bool,
    pub class: RequestClass,
}

impl Request {
    pub fn new(cpu_ms: u32, io_ms: u32) -> Self {
        Self { cpu_ms, io_ms, rounds: 1, traps: false, class: RequestClass::default() }
    }
}

pub struct Node {
    cores: usize,
    /// A permit lasts for one time slice.
    run_queue: Semaphore,
    instances_max: usize,
    /// A permit is the memory of one instance.
    memory: Arc<Semaphore>,
    memory_waiters: watch::Sender<usize>,
    loads: AtomicUsize,
    pub load_ms: AtomicU32,
    pub has_spare_capacity: AtomicBool,
}

struct MemoryWaiter<'a>(&'a Node);

impl Drop for MemoryWaiter<'_> {
    fn drop(&mut self) {
        self.0.memory_waiters.send_modify(|waiters| *waiters -= 1);
    }
}

impl Resources for Node {
    type Instance = OwnedSemaphorePermit;
    type Admission = OwnedSemaphorePermit;

    fn cores(&self) -> usize {
        self.cores
    }

    async fn admit(&self, _bytes: u64) -> OwnedSemaphorePermit {
        self.memory_waiters.send_modify(|waiters| *waiters += 1);
        let _waiter = MemoryWaiter(self);
        self.memory.clone().acquire_owned().await.expect("the semaphore is open")
    }

    fn memory_waiters(&self) -> usize {
        *self.memory_waiters.borrow()
    }

    async fn memory_settled(&self) {
        self.memory_waiters.subscribe().wait_for(|waiters| *waiters == 0).await.expect("the sender exists");
    }

    async fn contended(&self) {
        self.memory_waiters.subscribe().wait_for(|waiters| *waiters > 0).await.expect("the sender exists");
    }

    fn has_spare_capacity(&self) -> bool {
        self.has_spare_capacity.load(Relaxed)
    }
}

#[derive(Clone)]
pub struct App(pub Arc<InstancePool<Node>>);

impl App {
    pub fn new(cores: usize, instances_max: usize) -> Self {
        let node = Node {
            cores,
            run_queue: Semaphore::new(cores),
            instances_max,
            memory: Arc::new(Semaphore::new(instances_max)),
            memory_waiters: watch::Sender::new(0),
            loads: AtomicUsize::new(0),
            load_ms: AtomicU32::new(LOAD_MS),
            has_spare_capacity: AtomicBool::new(true),
        };
        Self(InstancePool::new(node, Handle::current()))
    }

    pub fn node(&self) -> &Node {
        &self.0.resources
    }

    pub fn loads(&self) -> usize {
        self.node().loads.load(Relaxed)
    }

    pub fn instances(&self) -> usize {
        self.node().instances_max - self.node().memory.available_permits()
    }

    /// Returns the request's latency.
    pub async fn serve(&self, request: Request) -> Duration {
        let started = Instant::now();
        let (grant, mut checkout) = self.0.acquire(request.class).await;
        let instance = match grant {
            Grant::Reused(loaded) => loaded.instance,
            Grant::New(memory) => {
                self.node().loads.fetch_add(1, Relaxed);
                self.compute(&mut checkout, self.node().load_ms.load(Relaxed)).await;
                memory
            }
        };

        for _ in 0..request.rounds {
            self.compute(&mut checkout, request.cpu_ms).await;

            // Even a guest without I/O blocks until its response has been written.
            checkout.observe(Activity::Blocked);
            match request.io_ms {
                0 => tokio::task::yield_now().await,
                io_ms => sleep(io_ms * MS).await,
            }
            checkout.observe(Activity::Woken);
        }

        if !request.traps {
            checkout.release(instance, 1);
        }
        started.elapsed()
    }

    /// Runs `clients` that each send `requests` in sequence, and returns the time until all have finished.
    pub async fn load(&self, clients: usize, requests: usize, request: Request) -> Duration {
        let client = async |_| {
            for _ in 0..requests {
                self.serve(request).await;
            }
        };

        let started = Instant::now();
        join_all((0..clients).map(client)).await;
        started.elapsed()
    }

    async fn compute(&self, checkout: &mut Checkout<Node>, slices: u32) {
        for _ in 0..slices {
            let _core = self.node().run_queue.acquire().await;
            sleep(MS).await;
            checkout.observe(Activity::Ran(MS));
        }
    }
}
