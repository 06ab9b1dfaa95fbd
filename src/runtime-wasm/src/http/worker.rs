//! The task that owns one instance of an HTTP component.

use std::{future::poll_fn, sync::Arc, time::Duration};

use futures::{StreamExt, future::OptionFuture, stream::FuturesUnordered};
use tokio::sync::OwnedSemaphorePermit;
use wasmtime::{Store, component::Accessor};
use wasmtime_wasi_http::handler::Proxy;

use super::{
    FailureReason,
    call::{Job, abort_outgoing_bodies, call},
    handler::Handler,
    lease::{Leases, Outcome, Termination},
};
use crate::{
    instance::{InstanceOptions, InstanceState},
    memory::GrowError,
};

/// How long a reusable instance waits for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// One instance and the requests that it serves.
pub(super) struct Worker {
    pub handler: Arc<Handler>,
    pub leases: Leases,
    /// Whether the instance may serve more than its first request.
    pub is_reusable: bool,
    pub _slot: OwnedSemaphorePermit,
}

impl Worker {
    pub async fn run(self, options: InstanceOptions, first: Job) {
        let mut store = match InstanceState::new_store(&self.handler.environment, options) {
            Ok(store) => store,
            Err(error) => return self.leases.terminate(self.classify(&error)),
        };

        let context = &self.handler.context;
        // An idle instance has no lease either, and must retire before this expires.
        let background_timeout = context.options.request_timeout.map(|timeout| timeout.max(2 * IDLE_TIMEOUT));
        let termination = tokio::select! {
            biased;
            () = context.kill.cancelled() => Termination::Failed(FailureReason::Cancelled),
            result = context.container.cpu.run(self.serve(&mut store, first)) => {
                result.map_or_else(|error| self.classify(&error), |()| Termination::Retired)
            }
            outcome = self.leases.expired(background_timeout) => Termination::Failed(self.record_expiry(outcome)),
        };

        self.leases.terminate(termination);
        if termination != Termination::Retired {
            abort_outgoing_bodies(store.data_mut());
        }
        self.handler.prune_offers();
    }

    fn classify(&self, error: &wasmtime::Error) -> Termination {
        if error.downcast_ref() == Some(&GrowError::Evicted) {
            return Termination::Evicted;
        }
        Termination::Failed(self.handler.record_error(error))
    }

    fn record_expiry(&self, outcome: Outcome) -> FailureReason {
        let failures = &self.handler.context.failures;
        match outcome {
            Outcome::Completed => failures.record(FailureReason::Timeout, "the guest kept running after its response"),
            Outcome::Abandoned => failures.record(FailureReason::Cancelled, "the client disconnected"),
            Outcome::Failed => FailureReason::Cancelled,
        }
    }

    async fn serve(&self, store: &mut Store<InstanceState>, first: Job) -> wasmtime::Result<()> {
        let pre = self.handler.context.container.runtime.loader.http_pre(&self.handler.pre)?;
        let proxy = pre.instantiate_async(&mut *store).await?;
        self.handler.mark_instantiated();
        store.run_concurrent(async |accessor| self.serve_requests(accessor, &proxy, first).await).await?
    }

    /// Serves `first`, and further requests while the instance may be reused.
    async fn serve_requests(
        &self,
        accessor: &Accessor<InstanceState>,
        proxy: &Proxy,
        first: Job,
    ) -> wasmtime::Result<()> {
        let options = &self.handler.context.options;
        let concurrency =
            if matches!(proxy, Proxy::P3(_)) { options.concurrent_requests_per_instance.get() } else { 1 };
        let mut remaining = if self.is_reusable { options.requests_per_instance.get() - 1 } else { 0 };

        let mut calls = FuturesUnordered::from_iter([call(accessor, proxy, first)]);
        let mut offer = None;
        // Keeps the last request in flight while tasks that the guest spawned are running.
        let mut background = None;
        loop {
            if offer.is_none() && remaining > 0 && calls.len() < concurrency as usize {
                offer = self.handler.offer(&self.leases);
            }
            let is_idle = calls.is_empty() && background.is_none();
            let is_offered = offer.is_some();
            if is_idle && !is_offered {
                return Ok(());
            }

            tokio::select! {
                biased;
                Some(finished) = calls.next() => background = Some(finished?),
                Some(job) = OptionFuture::from(offer.as_mut()) => {
                    offer = None;
                    // The handler drops an offer that has become unusable.
                    remaining = if job.is_ok() { remaining - 1 } else { 0 };
                    calls.extend(job.map(|job| call(accessor, proxy, job)));
                }
                () = poll_fn(|context| accessor.poll_no_interesting_tasks(context)), if calls.is_empty() && !is_idle => {
                    background = None;
                }
                () = self.idle_timeout(), if is_idle => return Ok(()),
            }
        }
    }

    /// Resolves when an idle instance should release its memory.
    async fn idle_timeout(&self) {
        let context = &self.handler.context;
        tokio::select! {
            () = tokio::time::sleep(IDLE_TIMEOUT) => {}
            () = context.container.memory.contended() => {}
            () = context.drain.cancelled() => {}
        }
    }
}
