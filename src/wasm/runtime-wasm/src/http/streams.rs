//! Responses that outlast their head, such as server-sent events.
//!
//! A response without a length whose guest is still running trades its concurrency permit for a [`Stream`]. If none is left,
//! a subscription to an event stream is rejected. Any other request may have had its effect or be about to end, so it keeps its
//! permit until a stream ends. It is aborted only if other requests are waiting and no stream is likely to end.

use std::{
    sync::{Arc, Weak},
    task::Poll,
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream};
use http::{
    Method, Version,
    header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE},
    request::Parts,
};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::{sync::OwnedSemaphorePermit, time::sleep};
use wasmtime_wasi_http::{Error, WasiBody};

use super::{Response, handler::Handler, lease::Leases};
use crate::trigger::invocation::{Callee, FailureReason, Origin, Shortage, Stream};

const EVENT_STREAM: &str = "text/event-stream";
/// How often a response beyond the limit tries to become a stream. A shorter response is never aborted.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A request's place among the running ones or among the streams. It is released with the last clone.
#[derive(Clone)]
pub(super) struct Occupancy(Arc<Mutex<Place>>);

enum Place {
    Running { _permit: OwnedSemaphorePermit },
    Streaming { _stream: Stream },
}

impl Occupancy {
    pub fn new(permit: OwnedSemaphorePermit) -> Self {
        Self(Arc::new(Mutex::new(Place::Running { _permit: permit })))
    }
}

/// A request whose guest has started the response.
pub(super) struct StartedRequest<'a> {
    pub handler: &'a Arc<Handler>,
    pub head: &'a Parts,
    pub origin: Origin,
    pub occupancy: &'a Occupancy,
    pub leases: &'a Leases,
}

impl StartedRequest<'_> {
    /// Returns the response to send, unless it is a subscription beyond the limit.
    pub fn admit(self, response: Response) -> Result<Response, FailureReason> {
        if response.headers().contains_key(CONTENT_LENGTH) {
            return Ok(response);
        }

        let invoker = &self.handler.callee.invoker;
        let is_subscription = self.head.method == Method::GET
            && response
                .headers()
                .get(CONTENT_TYPE)
                .is_some_and(|it| it.as_bytes().starts_with(EVENT_STREAM.as_bytes()));
        // The guest's call holds the other reference until it returns.
        if Arc::strong_count(&self.occupancy.0) > 1 {
            let candidate = Candidate {
                place: Arc::downgrade(&self.occupancy.0),
                leases: self.leases.clone(),
                has_connection: self.origin != Origin::Nested && self.head.version < Version::HTTP_2,
            };
            match candidate.begin_stream(&self.handler.callee) {
                Ok(()) => {}
                Err(shortage) if is_subscription => return Err(candidate.reject(&self.handler.callee, shortage)),
                Err(_) => return Ok(response.map(|body| candidate.abort_if_in_the_way(self.handler.clone(), body))),
            }
        }

        // An `EventSource` reconnects to another replica, and would otherwise stay for the whole grace period.
        if is_subscription && self.head.headers.get(ACCEPT).is_some_and(|accept| accept == EVENT_STREAM) {
            let drain = invoker.drain.clone().cancelled_owned();
            return Ok(response.map(|body| StreamBody::new(BodyStream::new(body).take_until(drain)).boxed_unsync()));
        }
        Ok(response)
    }
}

/// A response that is not a stream yet.
struct Candidate {
    /// Dangles once the guest has returned.
    place: Weak<Mutex<Place>>,
    leases: Leases,
    has_connection: bool,
}

impl Candidate {
    /// Releases the request's concurrency permit.
    fn begin_stream(&self, callee: &Callee) -> Result<(), Shortage> {
        if let Some(place) = self.place.upgrade() {
            let stream = Stream::begin(callee, &mut self.leases.streams().lock(), self.has_connection)?;
            *place.lock() = Place::Streaming { _stream: stream };
        }
        Ok(())
    }

    fn reject(&self, callee: &Callee, shortage: Shortage) -> FailureReason {
        self.leases.fail();
        callee.invoker.failures.record(FailureReason::Overloaded, shortage)
    }

    /// Resolves to an error if the response must make way for other requests, and to `Ok` once it no longer holds a permit.
    async fn wait_for_place(self, handler: Arc<Handler>) -> Result<(), FailureReason> {
        let callee = &handler.callee;
        loop {
            sleep(RETRY_INTERVAL).await;
            let Err(shortage) = self.begin_stream(callee) else { return Ok(()) };
            if callee.invoker.is_contended() && callee.invoker.streams.are_all_endless() {
                return Err(self.reject(callee, shortage));
            }
        }
    }

    /// The body ends with an error, so that the client does not take it for complete.
    fn abort_if_in_the_way(self, handler: Arc<Handler>, body: WasiBody) -> WasiBody {
        let mut place = self.wait_for_place(handler).boxed().fuse();
        let mut frames = BodyStream::new(body);
        let frames = stream::poll_fn(move |context| match place.poll_unpin(context) {
            Poll::Ready(Err(_)) => Poll::Ready(Some(Err(Error::HttpResponseIncomplete))),
            Poll::Ready(Ok(())) | Poll::Pending => frames.poll_next_unpin(context),
        });
        StreamBody::new(frames).boxed_unsync()
    }
}
