//! Panics as typed errors, with a log line and a counter.

use std::{
    any::Any,
    backtrace::{Backtrace, BacktraceStatus},
    future::Future,
    panic::{self, AssertUnwindSafe},
    sync::LazyLock,
};

use futures::FutureExt;
use prometheus_client::metrics::{counter::Counter, family::Family};
use tracing::{Level, field};

type PanicCounts = Family<[(&'static str, &'static str); 1], Counter>;

/// Caught panics by task name.
pub(crate) static COUNTS: LazyLock<PanicCounts> = LazyLock::new(Family::default);

/// A caught panic.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("task {task} panicked: {message}")]
pub struct Panic {
    /// The name of the task or controller.
    pub task: &'static str,
    /// The panic message.
    pub message: String,
}

impl Panic {
    /// Counts a panic that was caught elsewhere, such as in a [`tokio::task::JoinError`], and converts it to an error.
    pub fn record(task: &'static str, payload: Box<dyn Any + Send>) -> Self {
        COUNTS.get_or_create(&[("task", task)]).inc();
        Self { task, message: message(&*payload).to_owned() }
    }
}

/// Runs `future`. If it panics, counts the panic and returns it as an error. State that the future was modifying may be
/// inconsistent afterwards, so the caller must discard or rebuild it.
pub fn catch<F: Future>(task: &'static str, future: F) -> impl Future<Output = Result<F::Output, Panic>> {
    // Combinators, because an `async fn` would store the future twice.
    AssertUnwindSafe(future).catch_unwind().map(move |result| result.map_err(|payload| Panic::record(task, payload)))
}

/// Like [`catch`], for a synchronous function.
///
/// # Errors
/// If `work` panics.
pub fn catch_sync<T>(task: &'static str, work: impl FnOnce() -> T) -> Result<T, Panic> {
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(|payload| Panic::record(task, payload))
}

/// Logs panics as events in the span of the code that panicked. If errors are filtered out, the previous hook runs.
pub(crate) fn install_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if !tracing::enabled!(Level::ERROR) {
            return previous(info);
        }

        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| field::display(backtrace));
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        tracing::error!(backtrace, "panicked at {location}: {}", message(info.payload()));
    }));
}

fn message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("(no message)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    #[tokio::test]
    async fn panic_becomes_an_error_that_names_the_task() {
        let key = "default/web";
        let result: Result<(), _> = catch("reconciler", async { panic!("bad key {key}") }).await;

        assert_eq!(result.unwrap_err().to_string(), "task reconciler panicked: bad key default/web");
        assert_eq!(catch("reconciler", async { 7 }).await, Ok(7));
    }

    #[test]
    fn panics_are_counted_by_task() {
        let metrics = Metrics::new();
        metrics.register_process("v1.2.3");
        for _ in 0..2 {
            let result: Result<(), _> = catch_sync("counted", || panic!("literal"));
            assert_eq!(result.unwrap_err().message, "literal");
        }

        assert!(metrics.render().contains("coracle_task_panics_total{task=\"counted\"} 2\n"));
    }
}
