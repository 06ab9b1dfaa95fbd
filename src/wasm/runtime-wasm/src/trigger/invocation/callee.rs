//! Admits the requests for one component, and decides whether a failure is that of a request or of the container.

use std::{
    fmt::Display,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use wasm_capabilities::OutOfMemory;
use wasmtime::{Store, component::Instance};

use super::{FailureReason, Invoker};
use crate::{
    container::{environment::Environment, exit::ExitStatus, guest::Guest},
    fairness::{Demand, Permit},
    instance::{ConfigureWasi, InstanceOptions, InstanceState},
    loader::HandlerCode,
    memory::{Evictable, GrowError, Limiter, Policy},
};

/// Maximum running requests per component, without streams. Further requests queue.
const CONCURRENCY_MAX: usize = 256;

/// A component that a trigger calls.
pub(crate) struct Callee {
    pub invoker: Arc<Invoker>,
    pub environment: Arc<Environment>,
    initial_memory_bytes: u64,
    pub(super) slots: u32,
    external_permits: Arc<Semaphore>,
    /// Calls from other components have their own permits, since their callers hold one each.
    nested_permits: Arc<Semaphore>,
    was_instantiated: AtomicBool,
}

/// A running request's concurrency permit and instance slot. They must outlive its store.
pub(crate) struct Permits {
    _slot: Permit,
    _concurrency: OwnedSemaphorePermit,
}

impl Callee {
    pub fn new(invoker: Arc<Invoker>, guest: &Guest) -> Self {
        Self {
            invoker,
            environment: guest.environment.clone(),
            initial_memory_bytes: guest.program.initial_memory_bytes,
            slots: guest.program.slots,
            external_permits: Arc::new(Semaphore::new(CONCURRENCY_MAX)),
            nested_permits: Arc::new(Semaphore::new(CONCURRENCY_MAX)),
            was_instantiated: AtomicBool::new(false),
        }
    }

    /// Serves one request in a new instance of `code`, within the container's limits. Dropping the future cancels it.
    ///
    /// `call` invokes the handler. Its outer error is a trap, and its inner error is the handler's own. Either has been counted
    /// and logged when this returns, so the trigger only decides whether to acknowledge or retry.
    pub async fn invoke<T, E: Display, F: Future<Output = wasmtime::Result<Result<T, E>>>>(
        &self,
        code: &HandlerCode,
        configure_wasi: Option<ConfigureWasi>,
        call: impl FnOnce(Store<InstanceState>, Instance) -> F,
    ) -> Result<T, FailureReason> {
        let invoker = &self.invoker;
        let container = &invoker.container;
        let received_at = invoker.count_request();
        let _in_flight = invoker.begin_request()?;

        let serve = async {
            let (limiter, _permits) = self.admit(false).await?;
            let footprint = limiter.footprint();
            let guest = pin!(async {
                let options = InstanceOptions { configure_wasi, ..InstanceOptions::new(limiter) };
                let mut store = InstanceState::new_store(&self.environment, options)?;
                let pre = container.runtime.loader.handler_pre(code)?;
                let instance = pre.instance.instantiate_async(&mut store).await?;
                self.mark_instantiated();
                call(store, instance).await
            });
            let guest = container.cpu.run(footprint.run(guest));

            let returned = invoker.wait_within(invoker.handler_timeout, guest).await?;
            let returned = returned.map_err(|error| self.record_error(&error))?;
            returned.map_err(|error| {
                invoker.failures.record(FailureReason::NoResponse, format_args!("the guest returned an error: {error}"))
            })
        };

        let result = invoker.kill.run_until_cancelled(serve).await.unwrap_or(Err(FailureReason::Cancelled));
        invoker.latency.observe(received_at.elapsed());
        result
    }

    /// Queues a request that gets an instance of its own and is never evicted. `is_nested` means that another instance of the
    /// container is waiting for it.
    pub async fn admit(&self, is_nested: bool) -> Result<(Limiter, Permits), FailureReason> {
        let queue = async {
            let permit = self.acquire_permit(is_nested).await?;
            let policy = if is_nested { Policy::NestedRequest } else { Policy::Request(Evictable::default()) };
            let (limiter, slot) = self.admit_instance(policy).await?;
            Ok((limiter, Permits { _slot: slot, _concurrency: permit }))
        };
        self.invoker.wait_in_queue(Instant::now(), queue).await
    }

    /// Waits until the component runs fewer than [`CONCURRENCY_MAX`] requests.
    pub async fn acquire_permit(&self, is_nested: bool) -> Result<OwnedSemaphorePermit, FailureReason> {
        let permits = if is_nested { &self.nested_permits } else { &self.external_permits };
        permits.clone().acquire_owned().await.map_err(|_closed| FailureReason::Overloaded)
    }

    /// Waits for the memory of a new instance, and then for a slot within the Pod's share.
    pub async fn admit_instance(&self, policy: Policy) -> Result<(Limiter, Permit), FailureReason> {
        let container = &self.invoker.container;
        let demand = if matches!(policy, Policy::NestedRequest) { Demand::Continuation } else { Demand::NewWork };
        let account = container.memory.open_account(policy);
        let limiter = Limiter::admit(account, self.initial_memory_bytes, container.instance_limit).await;
        let limiter = limiter.map_err(|error| self.record_error(&GrowError::into_trap(error)))?;

        Ok((limiter, container.runtime.slots.acquire(&container.pod, demand, self.slots).await))
    }

    /// Records that the component can be instantiated. No later failure makes the container exit.
    pub fn mark_instantiated(&self) {
        self.was_instantiated.store(true, Ordering::Relaxed);
    }

    /// Records the failure of an instance. If the component has never been instantiated, the container exits, unless the
    /// cause is load.
    pub fn record_error(&self, error: &wasmtime::Error) -> FailureReason {
        let reason = self.invoker.failures.record_error(error);
        let is_load = reason == FailureReason::Overloaded
            || matches!(error.downcast_ref::<OutOfMemory>(), Some(OutOfMemory::Node { .. }));
        if !is_load && !self.was_instantiated.load(Ordering::Relaxed) {
            self.invoker.fail_container(ExitStatus::from_error(error));
        }
        reason
    }
}
