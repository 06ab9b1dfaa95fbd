//! Responses that outlast their head, such as server-sent events.
//!
//! A response without a length whose guest is still running trades its concurrency permit for a [`Stream`]. If none is left,
//! only a subscription to an event stream is rejected. Any other request may have had its effect or be about to end, and keeps
//! its permit.

use std::sync::Arc;

use futures::StreamExt;
use http::{
    Method, Version,
    header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE},
    request::Parts,
};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use super::{Response, lease::Leases};
use crate::trigger::invocation::{Callee, FailureReason, Shortage, Stream};

const EVENT_STREAM: &str = "text/event-stream";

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
    pub callee: &'a Callee,
    pub head: &'a Parts,
    pub is_nested: bool,
    pub occupancy: &'a Occupancy,
    pub leases: &'a Leases,
}

impl StartedRequest<'_> {
    /// Returns the response to send, unless it is a subscription beyond the limit.
    pub fn admit(self, response: Response) -> Result<Response, FailureReason> {
        if response.headers().contains_key(CONTENT_LENGTH) {
            return Ok(response);
        }

        let invoker = &self.callee.invoker;
        let is_subscription = self.head.method == Method::GET
            && response
                .headers()
                .get(CONTENT_TYPE)
                .is_some_and(|it| it.as_bytes().starts_with(EVENT_STREAM.as_bytes()));
        if let Err(shortage) = self.begin_stream()
            && is_subscription
        {
            self.leases.fail();
            return Err(invoker.failures.record(FailureReason::Overloaded, shortage));
        }

        // An `EventSource` reconnects to another replica, and would otherwise stay for the whole grace period.
        if is_subscription && self.head.headers.get(ACCEPT).is_some_and(|accept| accept == EVENT_STREAM) {
            let drain = invoker.drain.clone().cancelled_owned();
            return Ok(response.map(|body| StreamBody::new(BodyStream::new(body).take_until(drain)).boxed_unsync()));
        }
        Ok(response)
    }

    /// Releases the request's concurrency permit.
    fn begin_stream(&self) -> Result<(), Shortage> {
        // The guest's call holds the other reference until it returns.
        if Arc::strong_count(&self.occupancy.0) > 1 {
            let has_connection = !self.is_nested && self.head.version < Version::HTTP_2;
            let stream = Stream::begin(self.callee, &mut self.leases.streams().lock(), has_connection)?;
            *self.occupancy.0.lock() = Place::Streaming { _stream: stream };
        }
        Ok(())
    }
}
