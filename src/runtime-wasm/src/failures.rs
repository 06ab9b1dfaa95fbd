//! Counts the failed requests of an HTTP component, and logs them at a bounded rate.

use std::{fmt::Arguments, time::Duration};

use cri::log::{CriLog, Stream};
use parking_lot::Mutex;
use tokio::time::Instant;
use wasmtime_wasi::I32Exit;

use crate::limits::OutOfMemory;

/// Any client can cause a failure, so at most this many are logged per [`LOG_WINDOW`].
const LOG_BURST: u32 = 5;
const LOG_WINDOW: Duration = Duration::from_secs(60);

/// The number of failed requests since the container started, by cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FailureCounts {
    /// The guest trapped, or the host failed to run it.
    pub trap: u64,
    /// The guest called `exit`.
    pub exit: u64,
    /// The guest exceeded the container's memory limit.
    pub out_of_memory: u64,
}

/// The failed requests of one container.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    counts: Mutex<FailureCounts>,
    limiter: Mutex<LogLimiter>,
}

impl Failures {
    /// Counts a request that ended with `error`, and logs the guest's backtrace.
    pub fn record(&self, error: &wasmtime::Error, log: &CriLog) {
        match &mut *self.counts.lock() {
            counts if error.is::<I32Exit>() => counts.exit += 1,
            counts if error.is::<OutOfMemory>() => counts.out_of_memory += 1,
            counts => counts.trap += 1,
        }

        self.log(format_args!("request failed: {error:?}"), log);
    }

    /// Writes `message` to the container's log unless the rate limit is exceeded.
    pub fn log(&self, message: Arguments<'_>, log: &CriLog) {
        let Some(suppressed) = self.limiter.lock().admit(Instant::now()) else { return };

        if suppressed > 0 {
            log.write(Stream::Stderr, format!("coracle: {suppressed} failed requests were not logged\n").as_bytes());
        }
        log.write(Stream::Stderr, format!("coracle: {message}\n").as_bytes());
    }

    pub fn counts(&self) -> FailureCounts {
        *self.counts.lock()
    }
}

/// A fixed-window rate limiter.
#[derive(Debug, Default)]
struct LogLimiter {
    window_end: Option<Instant>,
    admitted: u32,
    suppressed: u64,
}

impl LogLimiter {
    /// If a message may be logged at `now`, returns how many were suppressed since the last one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_end.is_none_or(|end| now >= end) {
            (self.window_end, self.admitted) = (Some(now + LOG_WINDOW), 0);
        }
        if self.admitted == LOG_BURST {
            self.suppressed += 1;
            return None;
        }

        self.admitted += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_window_reports_how_many_messages_were_suppressed() {
        let (mut limiter, start) = (LogLimiter::default(), Instant::now());

        let burst: Vec<_> = (0..7).map(|_| limiter.admit(start)).collect();

        assert_eq!(burst, [Some(0), Some(0), Some(0), Some(0), Some(0), None, None]);
        assert_eq!(limiter.admit(start + LOG_WINDOW / 2), None);
        assert_eq!(limiter.admit(start + LOG_WINDOW), Some(3));
        assert_eq!(limiter.admit(start + LOG_WINDOW), Some(0));
    }
}
