//! Distinguishes a client that has finished sending from one that has left (RFC 9112, 9.6).
//!
//! Both send a FIN. Only a write tells them apart: a closed socket responds with a reset, which fails the next write. While the
//! response is pending, its first bytes serve as these writes, one at a time.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::AsyncWrite,
    time::{Instant, Sleep, sleep},
};

use super::{
    Exchange,
    output::{Output, RESPONSE_PREFIX},
};

/// The delay before each probe, and finally before giving up. Most responses arrive before the first.
const PROBE_DELAYS_MILLIS: [u64; RESPONSE_PREFIX.len() + 1] = [1000, 250, 750, 2000, 4000, 8000, 16_000, 32_000];
/// The longest pause in a response that has started, where no probe is possible.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A connection whose client has closed its side before the end of the response.
pub struct HalfClose {
    timer: Pin<Box<Sleep>>,
    probes: usize,
}

impl HalfClose {
    pub fn new(exchange: &Exchange) -> Self {
        let delay =
            if exchange.is_awaiting_response() { Duration::from_millis(PROBE_DELAYS_MILLIS[0]) } else { MAX_PAUSE };
        Self { timer: Box::pin(sleep(delay)), probes: 0 }
    }

    pub fn record_write(&mut self, cx: &mut Context<'_>) {
        self.timer.as_mut().reset(Instant::now() + MAX_PAUSE);
        // The timer may have expired since the last poll, which would have consumed its waker.
        let _ = self.timer.as_mut().poll(cx);
    }

    /// Resolves when the client must be assumed to have left.
    pub fn poll_left(
        &mut self,
        output: &mut Output<'_, impl AsyncWrite + Unpin>,
        exchange: &Exchange,
        cx: &mut Context<'_>,
    ) -> Poll<io::Error> {
        loop {
            ready!(self.timer.as_mut().poll(cx));

            let delay = match PROBE_DELAYS_MILLIS.get(self.probes + 1) {
                Some(delay) if exchange.is_awaiting_response() => {
                    if let Err(error) = output.probe(cx) {
                        return Poll::Ready(error);
                    }
                    self.probes += 1;
                    Duration::from_millis(*delay)
                }
                // The pause is the client's. The watchdog limits it, and a reset fails the pending write.
                _ if !exchange.is_awaiting_response() && output.is_blocked() => MAX_PAUSE,
                _ => return Poll::Ready(io::ErrorKind::TimedOut.into()),
            };
            self.timer.as_mut().reset(Instant::now() + delay);
        }
    }
}
