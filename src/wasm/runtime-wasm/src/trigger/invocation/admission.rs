//! The memory and slots of a component's instances.

use std::sync::Arc;

use super::{Instance, Invoker, pool::Resources};
use crate::{
    fairness::{Demand, Permit},
    memory::{Evictable, GrowError, Limiter, Policy},
};

pub(super) type Admission = Result<(Limiter, Permit), GrowError>;

/// Admits the new instances of one component.
#[derive(Clone)]
pub(crate) struct Admitter {
    pub invoker: Arc<Invoker>,
    pub initial_memory_bytes: u64,
    pub slots: u32,
}

impl Admitter {
    /// Waits for the instance's memory, which is at least `expected_bytes`, and then for a slot within the Pod's share.
    pub(super) async fn admit_with(&self, policy: Policy, expected_bytes: u64) -> Admission {
        let container = &self.invoker.container;
        let demand = if matches!(policy, Policy::Priority) { Demand::Continuation } else { Demand::NewWork };
        let account = container.memory.open_account(policy);
        let bytes = self.initial_memory_bytes.max(expected_bytes);
        let limiter = Limiter::admit(account, bytes, container.instance_limit).await?;

        Ok((limiter, container.runtime.slots.acquire(&container.pod, demand, self.slots).await))
    }
}

impl Resources for Admitter {
    type Instance = Instance;
    type Admission = Admission;

    fn cores(&self) -> usize {
        self.invoker.container.cpu.cores()
    }

    /// An instance that runs out of memory while it loads gets that of a loaded one. So it starts only once all of `bytes` fit.
    async fn admit(&self, bytes: u64) -> Admission {
        let memory = &self.invoker.container.memory;
        loop {
            match self.admit_with(Policy::Request(Evictable::default()), bytes.min(memory.shared_limit())).await {
                // The queue may have advanced all the while, and each waiter has its own timeout.
                Err(GrowError::Timeout) => {}
                admission => return admission,
            }
        }
    }

    fn memory_waiters(&self) -> usize {
        self.invoker.container.memory.waiters()
    }

    async fn memory_settled(&self) {
        self.invoker.container.memory.settled().await;
    }

    async fn contended(&self) {
        let container = &self.invoker.container;
        tokio::select! {
            () = self.invoker.drain.cancelled() => {}
            () = container.memory.contended() => {}
            () = container.runtime.node_memory.contended() => {}
            () = container.runtime.slots.contended() => {}
        }
    }

    fn has_spare_capacity(&self) -> bool {
        self.invoker.container.runtime.has_spare_capacity()
    }
}
