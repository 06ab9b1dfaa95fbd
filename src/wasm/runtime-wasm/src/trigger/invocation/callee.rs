//! Admits the requests for one component, and decides whether a failure is that of a request or of the container.

use std::{
    fmt::Display,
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
use wasmtime::{Store, component};

use super::{
    Assignment, FailureReason, Instance, Invoker, RequestClass, Reuse, SharedPool,
    admission::{Admission, Admitter},
    pool::Grant,
    reuse::Variable,
};
use crate::{
    container::{environment::Environment, exit::ExitStatus, guest::Guest},
    fairness::Permit,
    instance::{ConfigureWasi, InstanceOptions, InstanceState},
    loader::HandlerCode,
    memory::{Evictable, Limiter, Policy},
};

/// Maximum running requests per component, without streams. Further requests queue.
const CONCURRENCY_MAX: usize = 256;

/// Where a request comes from. Each origin has its own permits, so that none waits behind the requests of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client or a trigger.
    External,
    /// Another instance of the container, which holds a permit while it waits.
    Nested,
    /// A probe of this node's kubelet.
    Kubelet,
}

impl Origin {
    /// Returns the memory policy for an instance that serves only this request.
    pub fn policy(self, evictable: Evictable) -> Policy {
        if self == Self::External { Policy::Request(evictable) } else { Policy::Priority }
    }
}

/// A component that a trigger calls.
pub(crate) struct Callee {
    pub invoker: Arc<Invoker>,
    pub environment: Arc<Environment>,
    pub(super) admitter: Admitter,
    reuse: Option<Reuse>,
    variable: Option<Variable>,
    /// Indexed by [`Origin`].
    permits: [Arc<Semaphore>; 3],
    was_instantiated: AtomicBool,
}

/// A running request's concurrency permit and instance slot. They must outlive its store.
pub(crate) struct Permits {
    _slot: Permit,
    _concurrency: OwnedSemaphorePermit,
}

impl Callee {
    pub fn new(invoker: Arc<Invoker>, guest: &Guest) -> Self {
        let program = &guest.program;
        let admitter = Admitter {
            invoker: invoker.clone(),
            initial_memory_bytes: program.initial_memory_bytes,
            slots: program.slots,
        };
        let shared_pool = || guest.pool.get_or_init(|| SharedPool::new(&admitter)).clone();

        Self {
            reuse: (invoker.requests_per_instance > 1).then(|| Reuse::new(shared_pool())),
            invoker,
            environment: guest.environment.clone(),
            admitter,
            variable: None,
            permits: std::array::from_fn(|_| Arc::new(Semaphore::new(CONCURRENCY_MAX))),
            was_instantiated: AtomicBool::new(false),
        }
    }

    /// Adds a variable to the handler's environment. If the shared pool has another one, the handler gets a pool of its own.
    pub fn set_variable(&mut self, name: &'static str, value: String) {
        let variable = (name, value);
        if let Some(reuse) = &mut self.reuse
            && *reuse.pool.variable.get_or_init(|| variable.clone()) != variable
        {
            reuse.pool = SharedPool::new(&self.admitter);
        }
        self.variable = Some(variable);
    }

    /// Returns `None` if each request gets a new instance.
    pub fn reuse(&self) -> Option<&Reuse> {
        self.reuse.as_ref().filter(|reuse| reuse.is_enabled())
    }

    /// Serves one request in an instance of `code`, within the container's limits. Dropping the future cancels it.
    ///
    /// `call` invokes the handler. Its outer error is a trap, and its inner error is the handler's own. Either has been counted
    /// and logged when this returns, so the trigger only decides whether to acknowledge or retry.
    pub async fn invoke<T, E: Display>(
        &self,
        code: &HandlerCode,
        call: impl AsyncFnOnce(&mut Store<InstanceState>, component::Instance) -> wasmtime::Result<Result<T, E>>,
    ) -> Result<T, FailureReason> {
        let invoker = &self.invoker;
        let received_at = invoker.count_request();
        let _in_flight = invoker.begin_request()?;

        let serve = async {
            let _permit = invoker.wait_in_queue(received_at, self.acquire_permit(Origin::External)).await?;
            let mut assignment = invoker.wait_in_queue(received_at, self.any_instance()).await?;
            let reuse = self.reuse().filter(|_| assignment.is_reuse());
            assignment.state().http_hooks.set_chain(None);
            assignment.state().http_hooks.begin_request();

            let guest = assignment.run(self, |instance| async {
                let pre = invoker.container.runtime.loader.handler_pre(code)?;
                let component = instance.instantiate(&pre).await?;
                self.mark_instantiated();
                call(&mut instance.store, component).await
            });
            let returned = invoker.wait_within(invoker.handler_timeout, guest).await?;

            // The call may have had effects, so it is not repeated to find out whether reuse caused a trap.
            match (reuse, &returned) {
                (Some(reuse), Ok(_)) => reuse.record_success(),
                (Some(reuse), Err(_)) => reuse.record_failure(),
                (None, _) => {}
            }
            let returned = returned.map_err(|error| self.record_error(&error))?;
            assignment.release(self);

            returned.map_err(|error| {
                invoker.failures.record(FailureReason::NoResponse, format_args!("the guest returned an error: {error}"))
            })
        };

        let result = invoker.kill.run_until_cancelled(serve).await.unwrap_or(Err(FailureReason::Cancelled));
        invoker.latency.observe(received_at.elapsed());
        result
    }

    /// Queues a request that gets an instance of its own and is never evicted.
    pub async fn admit(&self, origin: Origin) -> Result<(Limiter, Permits), FailureReason> {
        let queue = async {
            let permit = self.acquire_permit(origin).await?;
            let policy = origin.policy(Evictable::default());
            let (limiter, slot) = self.check(self.admitter.admit_with(policy, 0).await)?;
            Ok((limiter, Permits { _slot: slot, _concurrency: permit }))
        };
        self.invoker.wait_in_queue(Instant::now(), queue).await
    }

    /// Waits until the component runs fewer than [`CONCURRENCY_MAX`] requests of this origin.
    pub async fn acquire_permit(&self, origin: Origin) -> Result<OwnedSemaphorePermit, FailureReason> {
        self.permits[origin as usize].clone().acquire_owned().await.map_err(|_closed| FailureReason::Overloaded)
    }

    async fn any_instance(&self) -> Result<Assignment, FailureReason> {
        match self.reuse() {
            Some(reuse) => self.pooled_instance(reuse, RequestClass::default()).await,
            None => self.single_use_instance(Policy::Request(Evictable::default())).await,
        }
    }

    /// Waits in the component's queue for a released instance or a new one. This is cancel safe.
    pub async fn pooled_instance(&self, reuse: &Reuse, class: RequestClass) -> Result<Assignment, FailureReason> {
        let (grant, checkout) = reuse.pool.instances.acquire(class).await;
        let instance = match grant {
            Grant::Reused(loaded) => loaded.instance,
            Grant::New(admission) => {
                let variable = self.variable.as_ref().or(reuse.pool.variable.get());
                self.new_instance(admission, variable, self.invoker.requests_per_instance)?
            }
        };
        Ok(Assignment { instance, checkout: Some(checkout), has_priority: false })
    }

    /// Waits for the memory and the slot of an instance that serves only one request.
    pub async fn single_use_instance(&self, policy: Policy) -> Result<Assignment, FailureReason> {
        let admission = self.admitter.admit_with(policy, 0).await;
        let instance = self.new_instance(admission, self.variable.as_ref(), 1)?;
        Ok(Assignment { instance, checkout: None, has_priority: false })
    }

    fn new_instance(
        &self,
        admission: Admission,
        variable: Option<&Variable>,
        requests: u32,
    ) -> Result<Instance, FailureReason> {
        let (limiter, slot) = self.check(admission)?;
        let configure_wasi = variable.cloned().map(|(name, value)| -> ConfigureWasi {
            Box::new(move |wasi| {
                wasi.env(name, value);
            })
        });

        let options = InstanceOptions { configure_wasi, ..InstanceOptions::new(limiter) };
        let store = InstanceState::new_store(&self.environment, options).map_err(|error| self.record_error(&error))?;
        Ok(Instance::new(store, slot, requests))
    }

    fn check(&self, admission: Admission) -> Result<(Limiter, Permit), FailureReason> {
        admission.map_err(|error| self.record_error(&error.into_trap()))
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
