//! An instance that any trigger can call.

use std::pin::pin;

use wasm_capabilities::blocks_other_instances;
use wasmtime::{Store, component};

use super::{Callee, admission::Admitter, pool::Checkout};
use crate::{fairness::Permit, http::Export, instance::InstanceState, loader::HandlerPre};

/// An instance of a handler component. Between requests it has no task.
pub(crate) struct Instance {
    pub store: Store<InstanceState>,
    /// `None` until the component has been instantiated.
    component: Option<component::Instance>,
    /// `None` until the first HTTP request.
    pub http: Option<Export>,
    /// The number of requests that it may still take.
    pub remaining: u32,
    /// Released after `store` has been dropped.
    _slot: Permit,
}

impl Instance {
    pub(super) fn new(store: Store<InstanceState>, slot: Permit, requests: u32) -> Self {
        Self { store, component: None, http: None, remaining: requests, _slot: slot }
    }

    /// Instantiates the component, unless an earlier request has.
    pub async fn instantiate(&mut self, pre: &HandlerPre) -> wasmtime::Result<component::Instance> {
        let component = match self.component {
            Some(component) => component,
            None => pre.instance.instantiate_async(&mut self.store).await?,
        };
        Ok(*self.component.insert(component))
    }
}

/// An instance that has been assigned to a request. Dropping it discards the instance.
pub(crate) struct Assignment {
    pub(super) instance: Instance,
    /// `None` unless the instance belongs to a pool.
    pub(super) checkout: Option<Checkout<Admitter>>,
    /// Whether the request is a probe of the kubelet.
    pub has_priority: bool,
}

impl Assignment {
    pub fn is_reuse(&self) -> bool {
        self.instance.component.is_some()
    }

    pub fn state(&mut self) -> &mut InstanceState {
        self.instance.store.data_mut()
    }

    /// Runs the request's guest code within the container's CPU and memory limits.
    pub async fn run<'a, T, F: Future<Output = wasmtime::Result<T>>>(
        &'a mut self,
        callee: &Callee,
        guest: impl FnOnce(&'a mut Instance) -> F,
    ) -> wasmtime::Result<T> {
        let Self { instance, checkout, has_priority } = self;
        instance.remaining -= 1;
        // The deadline of an instance that has been idle has passed.
        instance.store.set_epoch_deadline(1);

        let footprint = instance.store.data().limiter.footprint();
        let guest = pin!(guest(instance));
        let observe = |activity| {
            if let Some(checkout) = checkout {
                checkout.observe(activity);
            }
        };
        callee.invoker.container.cpu.run_observed(footprint.run(guest), *has_priority, observe).await
    }

    /// Returns the instance to its pool after a call that did not trap, unless it cannot take another request.
    pub fn release(mut self, callee: &Callee) {
        let state = self.instance.store.data_mut();
        let bytes = state.limiter.allocated();

        // A request that never crosses an epoch tick must not be able to leak handles for free.
        if self.instance.remaining > 0
            && callee.reuse().is_some()
            && state.charge_host_resources().is_ok()
            && !blocks_other_instances(&state.table)
            && let Some(checkout) = self.checkout
        {
            checkout.release(self.instance, bytes);
        }
    }
}
