//! The reusable instances of one component, behind one queue.
//!
//! Loading an interpreted app into an instance costs as much as twenty requests. So a request that finds no idle instance queues, and
//! takes a released instance or a new one, whichever comes first. [`growth`] decides when a new one would help.
//!
//! A released instance goes straight to the head of the queue, so the pool never has both waiters and idle instances. One task admits
//! new instances while there are waiters, and otherwise expires the idle ones. A component's waiters thus never evict its instances.

mod checkout;
mod growth;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, mem, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    time::{Instant, sleep, sleep_until},
};

pub(crate) use self::checkout::Checkout;
use self::growth::Growth;

/// How long a surplus instance waits for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the most recently used instance, unless it is costly to replace.
const WARM_TIMEOUT: Duration = Duration::from_secs(300);
/// An instance whose load takes more CPU time, as that of an interpreted app does, stays until its memory or slot is needed.
const COSTLY_LOAD: Duration = Duration::from_millis(10);

/// The container and the node that a pool's instances run in.
pub(crate) trait Resources: Send + Sync + 'static {
    type Instance: Send;
    /// The memory and the slot of a new instance, or the reason why it cannot have them.
    type Admission: Send;

    /// Returns how many instances can compute at once.
    fn cores(&self) -> usize;

    /// Waits until an instance of `bytes` fits. This must be cancel safe.
    fn admit(&self, bytes: u64) -> impl Future<Output = Self::Admission> + Send;

    /// Counts the instances that wait for the container's memory, including one in [`Self::admit`].
    fn memory_waiters(&self) -> usize;

    /// Resolves when there are no such instances, or when they have stalled.
    fn memory_settled(&self) -> impl Future<Output = ()> + Send;

    /// Resolves when all idle instances must be discarded.
    fn contended(&self) -> impl Future<Output = ()> + Send;

    /// Returns whether an instance may stay idle beyond [`IDLE_TIMEOUT`].
    fn has_spare_capacity(&self) -> bool;
}

/// The treatment of one request. The default is that of ordinary traffic.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RequestClass {
    /// A probe does not renew the expiry of its instance, so it keeps none alive in an idle Pod.
    pub is_probe: bool,
    /// Whether the request goes to the head of the queue.
    pub has_priority: bool,
}

/// The result of waiting in the queue.
pub(crate) enum Grant<R: Resources> {
    Reused(Loaded<R::Instance>),
    New(R::Admission),
}

/// An instance that has served a request.
pub(crate) struct Loaded<T> {
    pub instance: T,
    /// The end of its latest request that was not a probe.
    last_used: Option<Instant>,
}

pub(crate) struct InstancePool<R: Resources> {
    pub resources: R,
    executor: Handle,
    state: Mutex<State<R>>,
    /// Wakes the pool's task.
    changed: Notify,
}

struct State<R: Resources> {
    waiters: VecDeque<oneshot::Sender<Grant<R>>>,
    /// Ordered by their last use. Requests take the most recent one, so that surplus instances expire.
    idle: VecDeque<(Instant, R::Instance)>,
    growth: Growth,
    step: Step,
}

/// The current activity of the pool's task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// There is no task.
    Exit,
    /// The waiters need a core and not an instance.
    AwaitCore,
    /// A core is free, but only since a moment.
    Delay(Duration),
    /// Another instance waits for memory, so a new one would only join it.
    AwaitMemory,
    Admit {
        bytes: u64,
    },
    AwaitExpiry(Instant),
}

impl<R: Resources> InstancePool<R> {
    pub fn new(resources: R, executor: Handle) -> Arc<Self> {
        let state = State { waiters: VecDeque::new(), idle: VecDeque::new(), growth: Growth::new(), step: Step::Exit };
        Arc::new(Self { resources, executor, state: Mutex::new(state), changed: Notify::new() })
    }

    /// Waits for an instance. This is cancel safe.
    pub async fn acquire(self: &Arc<Self>, class: RequestClass) -> (Grant<R>, Checkout<R>) {
        let grant = match self.take_or_enqueue(class) {
            Ok(grant) => grant,
            Err(mut waiter) => (&mut waiter.grant).await.expect("the pool drops only cancelled waiters"),
        };
        let checkout = Checkout::new(self.clone(), &grant, class);
        (grant, checkout)
    }

    fn take_or_enqueue<'a>(self: &'a Arc<Self>, class: RequestClass) -> Result<Grant<R>, Waiter<'a, R>> {
        let mut state = self.state.lock();
        if let Some((last_used, instance)) = state.idle.pop_back() {
            state.growth.begin_call();
            return Ok(Grant::Reused(Loaded { instance, last_used: Some(last_used) }));
        }

        let (sender, grant) = oneshot::channel();
        if class.has_priority {
            state.waiters.push_front(sender);
        } else {
            state.waiters.push_back(sender);
        }
        state.growth.set_cores(self.resources.cores());
        self.wake_task(&mut state);
        Err(Waiter { pool: self, grant })
    }

    /// Passes an instance to the head of the queue, or keeps it idle. Otherwise the caller gets it back, to drop it without the lock.
    fn put(&self, state: &mut State<R>, loaded: Loaded<R::Instance>) -> Option<Grant<R>> {
        // A busy pool has no idle instance to discard, so this is its only way to free memory for a growing instance or another component.
        let own_admissions = usize::from(matches!(state.step, Step::Admit { .. }));
        if self.resources.memory_waiters() > own_admissions {
            return Some(Grant::Reused(loaded));
        }

        match state.grant(Grant::Reused(loaded))? {
            Grant::Reused(Loaded { instance, last_used: Some(last_used) }) => {
                let index = state.idle.partition_point(|(other, _)| *other <= last_used);
                state.idle.insert(index, (last_used, instance));
                None
            }
            unused => Some(unused),
        }
    }

    /// Starts or wakes the task if its step is outdated. Most requests do not need it.
    fn wake_task(self: &Arc<Self>, state: &mut State<R>) {
        let has_waiters = !state.waiters.is_empty();
        let may_grow = has_waiters && state.growth.has_free_core();
        let expiry = state.idle.front().map(|(last_used, _)| *last_used + IDLE_TIMEOUT);

        match state.step {
            Step::Exit if has_waiters || expiry.is_some() => {
                state.step = Step::AwaitCore;
                self.executor.spawn(self.clone().run());
            }
            Step::AwaitCore if may_grow || !has_waiters => self.changed.notify_one(),
            Step::AwaitMemory | Step::Admit { .. } if !has_waiters => self.changed.notify_one(),
            Step::AwaitExpiry(awaited) if may_grow || expiry.is_some_and(|expiry| expiry < awaited) => {
                self.changed.notify_one();
            }
            _ => {}
        }
    }

    async fn run(self: Arc<Self>) {
        loop {
            match self.next_step() {
                Step::Exit => return,
                Step::AwaitCore => self.changed.notified().await,
                Step::Delay(delay) => sleep(delay).await,
                Step::AwaitMemory => tokio::select! {
                    () = self.queue_emptied() => {}
                    () = self.resources.memory_settled() => {}
                },
                Step::Admit { bytes } => tokio::select! {
                    biased;
                    () = self.queue_emptied() => {}
                    // Boxed, because every Pod with an idle instance holds this task.
                    admission = Box::pin(self.resources.admit(bytes)) => {
                        let _unused = self.state.lock().grant(Grant::New(admission));
                    }
                },
                Step::AwaitExpiry(expiry) => tokio::select! {
                    biased;
                    () = self.resources.contended() => {
                        let _discarded = mem::take(&mut self.state.lock().idle);
                    }
                    () = self.changed.notified() => {}
                    () = sleep_until(expiry) => {}
                },
            }
        }
    }

    async fn queue_emptied(&self) {
        while !self.state.lock().waiters.is_empty() {
            self.changed.notified().await;
        }
    }

    fn next_step(&self) -> Step {
        // Dropping an instance resets its memory, which requests should not wait for. So this outlives the lock.
        let mut expired = Vec::new();
        let mut state = self.state.lock();

        state.step = if state.waiters.is_empty() {
            self.expire(&mut state, &mut expired).map_or(Step::Exit, Step::AwaitExpiry)
        } else {
            let defers = state.step != Step::AwaitMemory && self.resources.memory_waiters() > 0;
            match state.growth.delay() {
                None => Step::AwaitCore,
                Some(Duration::ZERO) if defers => Step::AwaitMemory,
                Some(Duration::ZERO) => Step::Admit { bytes: state.growth.load_cost().bytes },
                Some(delay) => Step::Delay(delay),
            }
        };
        if state.step == Step::Exit {
            state.waiters.shrink_to_fit();
            state.idle.shrink_to_fit();
        }
        state.step
    }

    /// Moves the expired idle instances to `expired`, and returns the time of the next check.
    fn expire(&self, state: &mut State<R>, expired: &mut Vec<R::Instance>) -> Option<Instant> {
        let now = Instant::now();
        let is_costly = state.growth.load_cost().cpu > COSTLY_LOAD;
        let idle = &mut state.idle;
        loop {
            let (last_used, _) = *idle.front()?;
            if now < last_used + IDLE_TIMEOUT {
                return Some(last_used + IDLE_TIMEOUT);
            }

            let warm_until = if is_costly { now } else { last_used } + WARM_TIMEOUT;
            if idle.len() == 1 && now < warm_until && self.resources.has_spare_capacity() {
                return Some(warm_until);
            }
            expired.extend(idle.pop_front().map(|(_, instance)| instance));
        }
    }
}

impl<R: Resources> State<R> {
    /// Sends `grant` to the head of the queue. Returns it if the queue is empty.
    fn grant(&mut self, mut grant: Grant<R>) -> Option<Grant<R>> {
        while let Some(waiter) = self.waiters.pop_front() {
            match waiter.send(grant) {
                Ok(()) => {
                    self.growth.begin_call();
                    return None;
                }
                Err(returned) => grant = returned,
            }
        }
        Some(grant)
    }
}

/// A position in the queue. Dropping it passes on a grant that it has not received.
struct Waiter<'a, R: Resources> {
    pool: &'a Arc<InstancePool<R>>,
    grant: oneshot::Receiver<Grant<R>>,
}

impl<R: Resources> Drop for Waiter<'_, R> {
    fn drop(&mut self) {
        if self.grant.is_terminated() {
            return;
        }

        let mut state = self.pool.state.lock();
        self.grant.close();
        state.waiters.retain(|waiter| !waiter.is_closed());

        let unused = self.grant.try_recv().ok().and_then(|grant| {
            state.growth.end_call(true);
            match grant {
                Grant::Reused(loaded) => self.pool.put(&mut state, loaded),
                new => state.grant(new),
            }
        });
        self.pool.wake_task(&mut state);

        drop(state);
        drop(unused);
    }
}
