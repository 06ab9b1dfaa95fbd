//! Closes a connection whose client keeps it waiting.
//!
//! A connection waits for its client if it has no request, if a guest waits for a request's body, or if hyper is not ready for more of
//! a response. Requests only update counters, and one timer per connection looks at those.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use http_body::{Body, Frame, SizeHint};
use net_utils::http_limits::{HEAD_TIMEOUT, IDLE_TIMEOUT, STALL_TIMEOUT};
use tokio::time::{Instant, sleep};

use super::connection_memory;
use crate::{network::local_calls::Socket, trigger::invocation::Invoker};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval for a connection that has been waiting for a guest, as an idle stream does.
const QUIET_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces a timeout while other clients need what the connection holds.
const CONTENDED_TIMEOUT: Duration = Duration::from_secs(4);
/// Less is no progress in HTTP/2, where pings and small requests continue beside a stalled stream.
const HTTP2_PROGRESS_BYTES: u64 = 4096;

/// What the requests of a connection are doing.
pub(super) struct Activity {
    socket: Arc<Socket>,
    /// The number of live [`Exchange`]s.
    exchanges: AtomicUsize,
    /// How many of those wait for the client.
    waiting: AtomicUsize,
    /// The bytes that had been received when the last exchange ended.
    received_before_idle: AtomicU64,
    is_http2: AtomicBool,
}

impl Activity {
    pub fn new(socket: Arc<Socket>) -> Arc<Self> {
        Arc::new(Self {
            socket,
            exchanges: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            received_before_idle: AtomicU64::new(0),
            is_http2: AtomicBool::new(false),
        })
    }

    /// Marks the connection as busy with a request.
    pub fn begin(self: &Arc<Self>, version: http::Version) -> Exchange {
        self.is_http2.store(version == http::Version::HTTP_2, Relaxed);
        self.exchanges.fetch_add(1, Relaxed);
        Exchange { activity: self.clone(), is_waiting: false }
    }

    pub fn is_http2(&self) -> bool {
        self.is_http2.load(Relaxed)
    }

    pub fn has_request(&self) -> bool {
        self.exchanges.load(Relaxed) > 0
    }

    /// Returns the bytes received since the connection last had no request.
    pub fn recent_bytes(&self) -> u64 {
        self.socket.bytes_received().saturating_sub(self.received_before_idle.load(Relaxed))
    }

    /// Resolves when the client has exceeded a timeout.
    pub async fn timed_out(&self, invoker: &Invoker) {
        let mut wait = self.wait();
        let mut since = Instant::now();
        let mut interval = CHECK_INTERVAL;
        loop {
            sleep(interval).await;
            let previous = std::mem::replace(&mut wait, self.wait());
            if wait != previous {
                since = Instant::now();
            } else if wait.is_some_and(|wait| since.elapsed() >= wait.timeout(invoker)) {
                return;
            }
            interval = if wait.or(previous).is_some() { CHECK_INTERVAL } else { QUIET_CHECK_INTERVAL };
        }
    }

    fn wait(&self) -> Option<Wait> {
        let transferred = || self.socket.bytes_delivered() + self.socket.bytes_received();
        if self.has_request() {
            let unit = if self.is_http2() { HTTP2_PROGRESS_BYTES } else { 1 };
            (self.waiting.load(Relaxed) > 0).then(|| Wait::Body { transferred: transferred() / unit })
        } else if self.recent_bytes() > 0 && !self.is_http2() {
            Some(Wait::Head { start: self.received_before_idle.load(Relaxed) })
        } else {
            Some(Wait::Request { transferred: transferred() })
        }
    }
}

/// What a connection expects of its client. The value changes whenever the timeout starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// Another request, or that the client reads the end of the last response.
    Request { transferred: u64 },
    /// The rest of a head. Single bytes do not extend its timeout.
    Head { start: u64 },
    /// That the client sends or reads more of a body.
    Body { transferred: u64 },
}

impl Wait {
    fn timeout(self, invoker: &Invoker) -> Duration {
        match self {
            _ if connection_memory::is_short(&invoker.container.memory) => CONTENDED_TIMEOUT,
            Self::Request { .. } => IDLE_TIMEOUT,
            Self::Head { .. } => HEAD_TIMEOUT,
            Self::Body { .. } if invoker.is_contended() => CONTENDED_TIMEOUT,
            Self::Body { .. } => STALL_TIMEOUT.max(invoker.request_timeout.unwrap_or_default()),
        }
    }
}

/// One direction of a request. The connection is busy until both have been dropped.
pub(super) struct Exchange {
    activity: Arc<Activity>,
    is_waiting: bool,
}

impl Exchange {
    /// Wraps the body of a request, which waits for the client while it is pending.
    pub fn receive<B>(self, body: B) -> ObservedBody<B> {
        ObservedBody { body, exchange: self, waits_while: Readiness::Pending }
    }

    /// Wraps the body of a response, which waits for the client from each frame until it is polled again.
    pub fn send<B>(self, body: B) -> ObservedBody<B> {
        ObservedBody { body, exchange: self, waits_while: Readiness::Ready }
    }

    fn set_waiting(&mut self, is_waiting: bool) {
        match (std::mem::replace(&mut self.is_waiting, is_waiting), is_waiting) {
            (false, true) => self.activity.waiting.fetch_add(1, Relaxed),
            (true, false) => self.activity.waiting.fetch_sub(1, Relaxed),
            _ => return,
        };
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.set_waiting(false);
        let activity = &self.activity;
        if activity.exchanges.fetch_sub(1, Relaxed) == 1 {
            activity.received_before_idle.store(activity.socket.bytes_received(), Relaxed);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Pending,
    Ready,
}

/// A body that reports when it waits for the client.
pub(super) struct ObservedBody<B> {
    body: B,
    exchange: Exchange,
    waits_while: Readiness,
}

impl<B: Body + Unpin> Body for ObservedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        let readiness = if frame.is_ready() { Readiness::Ready } else { Readiness::Pending };
        let is_waiting = readiness == self.waits_while;
        self.exchange.set_waiting(is_waiting);
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
