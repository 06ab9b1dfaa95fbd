//! Ties the lifetime of an instance to the clients that wait for it.
//!
//! wasmtime cannot cancel a single call, and a guest that computes or blocks also blocks its store's event loop. Requests
//! therefore hold leases on an instance, and the worker watches those from outside the store.

use std::{
    future::pending,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use wasmtime_wasi_http::{Error, WasiBody};

use super::{Response, exchange::Receiver};
use crate::trigger::invocation::{FailureReason, InFlight, StreamInstance};

/// How a request ended, from best to worst. An instance remembers the worst, and is reused only after `Completed`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    #[default]
    Completed,
    /// The client disconnected.
    Abandoned,
    /// The request failed and has been counted.
    Failed,
}

/// Why an instance stopped running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Termination {
    /// It finished all requests that it had started.
    Retired,
    /// Its memory was needed for an older request.
    Evicted,
    Failed(FailureReason),
}

#[derive(Debug, Clone, Copy, Default)]
struct State {
    leases: usize,
    /// The number of leases ever taken.
    total: usize,
    worst: Outcome,
    termination: Option<Termination>,
}

/// The leases on one instance, until it is next idle.
#[derive(Debug, Clone)]
pub(super) struct Leases(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
    streams: Mutex<Weak<StreamInstance>>,
}

impl Leases {
    pub fn new() -> Self {
        Self(Arc::default())
    }

    fn state(&self) -> State {
        *self.0.state.lock()
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.0.state.lock());
        self.0.changed.notify_waiters();
    }

    pub fn acquire(&self, receiver: Receiver, in_flight: InFlight) -> Lease {
        self.update(|state| {
            state.leases += 1;
            state.total += 1;
        });

        Lease { leases: self.clone(), outcome: Outcome::Abandoned, receiver, _in_flight: in_flight }
    }

    /// Returns whether the instance has been given a request while it was running.
    pub fn was_shared(&self) -> bool {
        self.state().total > 1
    }

    pub fn is_reusable(&self) -> bool {
        self.state().worst == Outcome::Completed
    }

    /// Returns the admission that the instance's streams share.
    pub fn streams(&self) -> &Mutex<Weak<StreamInstance>> {
        &self.0.streams
    }

    /// Makes the instance end with its last lease, without a grace period.
    pub fn fail(&self) {
        self.update(|state| state.worst = Outcome::Failed);
    }

    /// Publishes the instance's end. This must precede dropping the store, which ends all response bodies.
    pub fn terminate(&self, termination: Termination) {
        self.update(|state| state.termination = Some(termination));
    }

    /// Resolves once the instance has been without a lease for too long, and returns the worst outcome.
    pub async fn expired(&self, background_timeout: Option<Duration>, disconnect_grace: Duration) -> Outcome {
        loop {
            let changed = self.0.changed.notified();
            let State { leases, worst, .. } = self.state();
            let grace = match worst {
                _ if leases > 0 => None,
                Outcome::Completed => background_timeout,
                Outcome::Abandoned => Some(disconnect_grace),
                Outcome::Failed => return worst,
            };

            let grace = async {
                match grace {
                    Some(grace) => tokio::time::sleep(grace).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                () = changed => {}
                () = grace => return worst,
            }
        }
    }
}

/// A request's claim on an instance. Unless its outcome is set, dropping it means that the client is gone.
pub(super) struct Lease {
    leases: Leases,
    pub outcome: Outcome,
    /// Dropping it with the lease ends a WASI 0.3 call.
    pub receiver: Receiver,
    _in_flight: InFlight,
}

impl Lease {
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Waits until the instance has been dropped or has become idle.
    pub async fn termination(&self) -> Termination {
        loop {
            let changed = self.leases.0.changed.notified();
            match self.leases.state().termination {
                Some(termination) => return termination,
                None => changed.await,
            }
        }
    }

    /// Extends the lease until the body of `response` has been sent or dropped.
    pub fn attach(self, response: Response, ends_with_instance: bool) -> Response {
        let has_no_body = matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let length = response.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        let remaining = if has_no_body { Some(0) } else { length };

        response.map(|body| LeasedBody { body, lease: self, remaining, ends_with_instance }.boxed_unsync())
    }

    fn has_instance_failed(&self) -> bool {
        self.leases.state().termination.is_some_and(|termination| termination != Termination::Retired)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.leases.update(|state| {
            state.leases -= 1;
            state.worst = state.worst.max(self.outcome);
        });
    }
}

/// A response body that holds the lease, and notes whether the client received all of it.
struct LeasedBody {
    body: WasiBody,
    lease: Lease,
    /// Set if hyper drops the body after this many more bytes instead of polling it to the end.
    remaining: Option<u64>,
    /// Whether the body simply ends when its instance fails, as in WASI 0.3. That must not look like a complete response.
    ends_with_instance: bool,
}

impl Body for LeasedBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(data))) => {
                self.remaining = self.remaining.map(|bytes| bytes.saturating_sub(data.len() as u64))
            }
            None if self.ends_with_instance && self.lease.has_instance_failed() => {
                return Poll::Ready(Some(Err(Error::HttpResponseIncomplete)));
            }
            // The end, trailers or an error.
            _ => self.remaining = Some(0),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LeasedBody {
    fn drop(&mut self) {
        if self.remaining == Some(0) || self.body.is_end_stream() {
            self.lease.outcome = Outcome::Completed;
        }
    }
}
