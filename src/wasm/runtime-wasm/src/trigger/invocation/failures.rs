//! Classifies and counts failed requests, and logs them at a bounded rate.

use std::{
    fmt::Display,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};
use wasmtime::PoolConcurrencyLimitError;
use wasmtime_wasi::I32Exit;

use super::{
    failure_events::{self, Totals},
    failure_rate,
};
use crate::{
    container::environment::ContainerResources,
    fairness::OutOfDescriptors,
    memory::{GrowError, is_out_of_memory},
};

/// Any client can cause a failure, so at most this many of each reason are logged per [`LOG_WINDOW`].
const LOG_BURST: u32 = 5;
const LOG_WINDOW: Duration = Duration::from_secs(60);
const ERROR_CHARS_MAX: usize = 400;
const REASONS: usize = FailureReason::ALL.len();

/// Why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureReason {
    /// The guest trapped, or the host failed to run it.
    Trap,
    /// The guest called `exit`.
    Exit,
    /// The guest exceeded the container's memory limit or the node's budget.
    OutOfMemory,
    /// The guest returned an error, or nothing, instead of a response.
    NoResponse,
    /// The guest exceeded the request timeout.
    Timeout,
    /// The client disconnected and the guest kept running.
    Cancelled,
    /// The queue was full, or the request waited too long for memory or an instance.
    Overloaded,
}

impl FailureReason {
    /// Every reason, in the order of declaration.
    pub const ALL: [Self; 7] =
        [Self::Trap, Self::Exit, Self::OutOfMemory, Self::NoResponse, Self::Timeout, Self::Cancelled, Self::Overloaded];

    /// Returns the value of the metric's `reason` label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Trap => "trap",
            Self::Exit => "exit",
            Self::OutOfMemory => "out_of_memory",
            Self::NoResponse => "no_response",
            Self::Timeout => "timeout",
            Self::Cancelled => "cancelled",
            Self::Overloaded => "overloaded",
        }
    }

    /// Classifies an error that terminated an instance.
    fn of(error: &wasmtime::Error) -> Self {
        if error.is::<I32Exit>() {
            Self::Exit
        } else if is_out_of_memory(error) {
            Self::OutOfMemory
        } else if error.is::<GrowError>() || error.is::<PoolConcurrencyLimitError>() || error.is::<OutOfDescriptors>() {
            Self::Overloaded
        } else {
            Self::Trap
        }
    }
}

/// The failed requests of one container.
pub(crate) struct Failures {
    container: Arc<ContainerResources>,
    /// All requests but probes.
    requests: Arc<AtomicU64>,
    /// Created with the task that reports it at the first failure, which most containers never have.
    totals: OnceLock<watch::Sender<Totals>>,
    /// Allocated at the first failure.
    limiters: Mutex<Option<Box<[LogLimiter; REASONS]>>>,
}

impl Failures {
    pub fn new(container: Arc<ContainerResources>, requests: Arc<AtomicU64>) -> Self {
        Self { container, requests, totals: OnceLock::new(), limiters: Mutex::default() }
    }

    /// Counts a failure and logs `cause`, unless the rate limit is exceeded. Returns `reason`.
    pub fn record(&self, reason: FailureReason, cause: impl Display) -> FailureReason {
        self.log(reason, &cause);
        self.count(reason, cause);
        reason
    }

    /// Records an error that terminated an instance. Only the log gets the guest's backtrace.
    pub fn record_error(&self, error: &wasmtime::Error) -> FailureReason {
        let reason = FailureReason::of(error);
        self.log(reason, format_args!("{error:?}"));
        self.count(reason, error.root_cause());
        reason
    }

    /// Counts a 5xx response that the guest itself returned.
    pub fn record_server_error(&self) {
        self.totals().send_modify(|totals| totals.server_errors += 1);
    }

    pub fn counts(&self) -> [(FailureReason, u64); REASONS] {
        let counts = self.totals.get().map(|totals| totals.borrow().failures).unwrap_or_default();
        FailureReason::ALL.map(|reason| (reason, counts[reason as usize]))
    }

    pub fn server_errors(&self) -> u64 {
        self.totals.get().map_or(0, |totals| totals.borrow().server_errors)
    }

    fn log(&self, reason: FailureReason, cause: impl Display) {
        let admitted = self.limiters.lock().get_or_insert_default()[reason as usize].admit(Instant::now());
        if let Some(suppressed @ 1..) = admitted {
            self.container.report(format_args!("{suppressed} failed requests were not logged"));
        }
        if admitted.is_some() {
            self.container.report(format_args!("request failed: {cause}"));
        }
    }

    fn count(&self, reason: FailureReason, cause: impl Display) {
        let is_reported = failure_events::noun(reason).is_some();
        self.totals().send_if_modified(|totals| {
            totals.failures[reason as usize] += 1;
            if is_reported {
                // A guest can choose the message, and so its length.
                totals.last_error = format!("{:.ERROR_CHARS_MAX$}", cause.to_string());
            }
            is_reported
        });
    }

    fn totals(&self) -> &watch::Sender<Totals> {
        self.totals.get_or_init(|| {
            let (sender, receiver) = watch::channel(Totals::default());
            // The task may pause for minutes after the container's exit, and must not hold its resources.
            let container = Arc::downgrade(&self.container);
            let report = move |message: String| {
                if let Some(container) = container.upgrade() {
                    container.record_warning(failure_events::REASON, message);
                }
            };
            let executor = &self.container.runtime.executors.shared.http;
            executor.spawn(failure_events::report_changes(receiver, report));

            let container = Arc::downgrade(&self.container);
            let requests = self.requests.clone();
            let report = move |failures| {
                if let Some(container) = container.upgrade() {
                    container.set_failing_requests(failures);
                }
            };
            executor.spawn(failure_rate::follow(sender.subscribe(), move || requests.load(Ordering::Relaxed), report));
            sender
        })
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
            self.window_end = Some(now + LOG_WINDOW);
            self.admitted = 0;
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
        let mut limiter = LogLimiter::default();
        let start = Instant::now();

        let burst: Vec<_> = (0..7).map(|_| limiter.admit(start)).collect();

        assert_eq!(burst, [Some(0), Some(0), Some(0), Some(0), Some(0), None, None]);
        assert_eq!(limiter.admit(start + LOG_WINDOW / 2), None);
        assert_eq!(limiter.admit(start + LOG_WINDOW), Some(3));
        assert_eq!(limiter.admit(start + LOG_WINDOW), Some(0));
    }
}
