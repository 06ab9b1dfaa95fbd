//! Tracks the requests of a connection, and closes it when it is idle.
//!
//! hyper has no idle timeout for HTTP/2, and allocates a timer per request for HTTP/1. Here a connection has one timer, which requests
//! do not touch. A request counts from the end of its headers, so the same timer limits slow headers.

use std::{
    future::pending,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http::Response;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Connection, Trust};

/// Time in which an unauthenticated client must send the headers of its first request.
pub(super) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a connection without requests is closed, as in kube-apiserver.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time that a closing connection gets to finish its requests and flush.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Activity {
    state: Mutex<State>,
    pub evicted: CancellationToken,
}

#[derive(Debug, Clone, Copy)]
struct State {
    trust: Trust,
    in_flight: usize,
    /// When the latest request ended.
    last_request: Option<Instant>,
}

impl State {
    fn is_unused(&self) -> bool {
        self.trust == Trust::Anonymous && self.in_flight == 0 && self.last_request.is_none()
    }
}

impl Activity {
    pub fn new() -> Self {
        let state = State { trust: Trust::Anonymous, in_flight: 0, last_request: None };
        Self { state: Mutex::new(state), evicted: CancellationToken::new() }
    }

    pub fn trust(&self) -> Trust {
        self.state.lock().trust
    }

    pub fn set_trust(&self, trust: Trust) {
        self.state.lock().trust = trust;
    }

    pub fn is_idle(&self) -> bool {
        self.state.lock().in_flight == 0
    }

    /// Waits until the connection has been idle for too long.
    async fn timed_out(&self) {
        let started = Instant::now();
        sleep(FIRST_REQUEST_TIMEOUT).await;

        loop {
            let state = *self.state.lock();
            let deadline = match state.trust {
                Trust::Member => return pending().await,
                _ if state.is_unused() => return,
                _ if state.in_flight > 0 => Instant::now() + IDLE_TIMEOUT,
                _ => state.last_request.unwrap_or(started) + IDLE_TIMEOUT,
            };
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }

    /// Waits until no request has been in flight for [`DRAIN_TIMEOUT`].
    async fn drained(&self) {
        loop {
            sleep(DRAIN_TIMEOUT).await;
            let state = *self.state.lock();
            if state.in_flight == 0 && state.last_request.is_none_or(|ended| ended.elapsed() >= DRAIN_TIMEOUT) {
                return;
            }
        }
    }
}

impl Connection {
    /// Counts a request as in flight until the result is dropped.
    pub fn start_request(&self) -> InFlight {
        self.0.activity.state.lock().in_flight += 1;
        InFlight(self.0.activity.clone())
    }

    /// Drives the hyper connection `http` until it closes or times out. Its service must call [`Self::start_request`].
    ///
    /// Once `stopping` completes, requests in flight have five seconds to finish.
    ///
    /// # Errors
    /// Returns the error of `http`. A timeout is not an error.
    pub async fn drive<C: Future<Output = Result<(), E>>, E>(
        &self,
        mut http: Pin<&mut C>,
        graceful_shutdown: fn(Pin<&mut C>),
        stopping: impl Future<Output = ()>,
    ) -> Result<(), E> {
        let (activity, mut stopping) = (&self.0.activity, pin!(stopping));
        let is_stopping = tokio::select! {
            biased;
            result = http.as_mut() => return result,
            () = &mut stopping => true,
            () = activity.timed_out() => false,
        };
        if !is_stopping && activity.state.lock().is_unused() {
            return Ok(());
        }

        // A request may cross the GOAWAY of an idle connection, and is then served to its end.
        graceful_shutdown(http.as_mut());
        let stopped = async {
            if !is_stopping {
                stopping.await;
            }
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            result = http => result,
            () = stopped => Ok(()),
            () = activity.drained() => Ok(()),
        }
    }
}

/// A request that keeps its connection from being idle.
#[derive(Debug)]
pub struct InFlight(Arc<Activity>);

impl InFlight {
    /// Extends the request to the end of its response's body.
    pub fn until_sent<B>(self, response: Response<B>) -> Response<TrackedBody<B>> {
        response.map(|body| TrackedBody { body, _request: self })
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight -= 1;
        state.last_request = Some(Instant::now());
    }
}

/// A response body that holds an [`InFlight`].
#[derive(Debug)]
pub struct TrackedBody<B> {
    body: B,
    _request: InFlight,
}

impl<B: Body + Unpin> Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
