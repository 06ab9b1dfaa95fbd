//! Runs one instance of an HTTP component for as long as it has requests.
//!
//! Most requests finish within their first time slice. That slice runs in the task that received the request, so such a
//! request needs no other task, timer or wake-up.

use std::{
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
};

use futures::{StreamExt, future::OptionFuture, stream::FuturesUnordered};
use telemetry::Scope;
use tokio::sync::oneshot;
use wasmtime::component::Accessor;

use super::{
    call::{Export, Job, abort_outgoing_bodies, call},
    exchange::Responder,
    handler::Handler,
    lease::{Leases, Outcome, Termination},
    spans,
};
use crate::{
    instance::InstanceState,
    memory::GrowError,
    trigger::invocation::{Assignment, FailureReason, InFlight, Instance},
};

/// Each poll can be a whole time slice, during which the thread handles no I/O.
const POLLS_BEFORE_SPAWN_MAX: usize = 3;

/// Serves `job`, starting in the current task.
///
/// A guest's own task cannot do that, so `is_nested` spawns at once: wasmtime's event loops do not nest, and the caller would be
/// charged for the CPU time too.
pub(super) fn start(handler: Arc<Handler>, assignment: Assignment, leases: Leases, job: Job, is_nested: bool) {
    if is_nested {
        // The caller may have another executor.
        let executor = handler.callee.invoker.container.executors.http.clone();
        executor.spawn(Box::pin(run(handler, assignment, leases, job)));
        return;
    }

    let p3_responder = handler.code.is_http_p3().then(|| job.responder.clone());
    let mut work = Box::pin(run(handler, assignment, leases, job));
    for poll in 0..POLLS_BEFORE_SPAWN_MAX {
        if work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            return;
        }
        // wasmtime yields before it enters the guest. A WASI 0.3 guest yields again between its response and the task that
        // writes the body.
        if poll > 0 && !p3_responder.as_ref().is_some_and(Responder::has_responded) {
            break;
        }
    }
    tokio::spawn(work);
}

async fn run(handler: Arc<Handler>, mut assignment: Assignment, leases: Leases, job: Job) {
    let callee = &handler.callee;
    let result = {
        let scope = spans::scope(&callee.invoker.container, &job.request);
        let serving = pin!(assignment.run(callee, |instance| serve(&handler, instance, &leases, job)));
        tokio::select! {
            biased;
            result = Scope::run(scope, serving) => result.map_err(|error| classify(&handler, &error)),
            reason = interrupted(&handler, &leases) => Err(Termination::Failed(reason)),
        }
    };

    match result {
        Ok(_in_flight) => {
            if assignment.has_priority {
                callee.invoker.container.memory.record_probe(assignment.state().limiter.allocated());
            }
            leases.terminate(Termination::Retired);
            if leases.is_reusable() {
                assignment.release(callee);
            } else {
                drop(assignment);
            }
        }
        Err(termination) => {
            leases.terminate(termination);
            abort_outgoing_bodies(assignment.state());
            handler.offers.prune();
        }
    }
}

/// Resolves when a running instance must be discarded, because its container was killed or no client waits for it.
async fn interrupted(handler: &Handler, leases: &Leases) -> FailureReason {
    let invoker = &handler.callee.invoker;
    match invoker.kill.run_until_cancelled(leases.expired(invoker.request_timeout, invoker.disconnect_grace)).await {
        Some(Outcome::Completed) => {
            invoker.failures.record(FailureReason::Timeout, "the guest kept running after its response")
        }
        Some(Outcome::Abandoned) => invoker.failures.record(FailureReason::Cancelled, "the client disconnected"),
        Some(Outcome::Failed) | None => FailureReason::Cancelled,
    }
}

fn classify(handler: &Handler, error: &wasmtime::Error) -> Termination {
    if error.downcast_ref() == Some(&GrowError::Evicted) {
        return Termination::Evicted;
    }
    Termination::Failed(handler.callee.record_error(error))
}

/// Serves requests until the instance is idle, and returns the in-flight marker of the last one.
async fn serve(handler: &Handler, instance: &mut Instance, leases: &Leases, first: Job) -> wasmtime::Result<InFlight> {
    let export = match instance.http.take() {
        Some(export) => export,
        None => {
            let pre = handler.callee.invoker.container.runtime.loader.handler_pre(&handler.code)?;
            let component = instance.instantiate(&pre).await?;
            let export = Export::load(&pre, &mut instance.store, &component)?;
            handler.callee.mark_instantiated();
            export
        }
    };
    let Instance { store, http, remaining, .. } = instance;
    let export = &*http.insert(export);

    let is_concurrent = *remaining > 0 && handler.code.is_http_p3();
    if handler.code.is_http_p3() && handler.callee.invoker.container.tracer.is_some() {
        store.task_group_hook(spans::ScopeSwitcher::default());
    }

    let calls = async |accessor: &Accessor<InstanceState>| {
        if is_concurrent {
            return serve_concurrently(handler, accessor, export, leases, remaining, first).await;
        }

        let in_flight = call(accessor, export, first).await?;
        background_tasks(accessor).await;
        Ok(in_flight)
    };
    store.run_concurrent(calls).await?
}

/// Serves `first`, and offers the instance to further requests while it is busy.
async fn serve_concurrently(
    handler: &Handler,
    accessor: &Accessor<InstanceState>,
    export: &Export,
    leases: &Leases,
    remaining: &mut u32,
    first: Job,
) -> wasmtime::Result<InFlight> {
    let concurrency = handler.concurrent_requests_per_instance.get() as usize;
    // Keeps the last request in flight while tasks that the guest spawned are running.
    let mut in_flight = first.in_flight.clone();
    let mut calls = FuturesUnordered::from_iter([call(accessor, export, first)]);
    let mut offer: Option<oneshot::Receiver<Job>> = None;

    loop {
        if offer.is_none() && *remaining > 0 && calls.len() < concurrency {
            offer = handler.offers.add(leases);
        }

        let is_serving = !calls.is_empty();
        let job = tokio::select! {
            biased;
            Some(finished) = calls.next() => {
                in_flight = finished?;
                continue;
            }
            Some(job) = OptionFuture::from(offer.as_mut()) => job.ok(),
            () = background_tasks(accessor), if !is_serving => match offer.take().and_then(|offer| handler.offers.withdraw(offer)) {
                None => return Ok(in_flight),
                job => job,
            },
        };

        offer = None;
        match job {
            Some(job) => {
                *remaining -= 1;
                calls.push(call(accessor, export, job));
            }
            // An offer is dropped without a job once the instance has become unusable.
            None => *remaining = 0,
        }
    }
}

/// Resolves when all tasks that the guest spawned have finished.
async fn background_tasks(accessor: &Accessor<InstanceState>) {
    poll_fn(|context| accessor.poll_no_interesting_tasks(context)).await;
}
