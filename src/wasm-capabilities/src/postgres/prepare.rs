//! Prepares statements with a bound on the client library's type lookups.
//!
//! The library looks up a statement's custom types recursively, and caches them forever. Deeply nested or cyclic types
//! would overflow the runtime's stack, both during the lookup and when the cache is dropped.

use std::{future::poll_fn, pin::pin, task::Poll};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::sync::Mutex;
use tokio_postgres::{Client, Statement};

use super::{Error, QueryError};
use crate::database::ReadMeter;

/// Maximum round trips for one statement. A custom type takes one or two, so this also bounds the recursion.
const MAX_ROUND_TRIPS: usize = 128;

/// The type cache is cleared after this much was received, which bounds its size and depth.
const MAX_CACHE_BYTES: usize = 16 << 10;

/// Prepares one connection's statements, one at a time.
#[derive(Default)]
pub(super) struct Preparer {
    /// The meter's total when the cache was last cleared.
    cleared_at: Mutex<usize>,
}

impl Preparer {
    /// The outer error means that the lookups were abandoned, and the inner one is the library's.
    pub(super) async fn prepare(
        &self,
        client: &Client,
        meter: &ReadMeter,
        sql: &str,
    ) -> Result<Result<Statement, tokio_postgres::Error>, Error> {
        let mut cleared_at = self.cleared_at.lock().await;
        let mut trim_cache = || {
            if meter.total().wrapping_sub(*cleared_at) > MAX_CACHE_BYTES {
                client.clear_type_cache();
                *cleared_at = meter.total();
            }
        };

        // The previous call may have been dropped before it trimmed.
        trim_cache();
        let result = limit_wakeups(client.prepare(sql), MAX_ROUND_TRIPS).await;
        trim_cache();

        let message = "the statement's custom types are too many or nested too deeply";
        result.ok_or_else(|| Error::QueryFailed(QueryError::Text(message.to_owned())))
    }
}

/// Runs `future`, or returns `None` once it was woken more than `limit` times.
async fn limit_wakeups<F: Future>(future: F, limit: usize) -> Option<F::Output> {
    let (mut future, mut polls) = (pin!(future), 0..=limit);
    let limited = poll_fn(move |cx| match polls.next() {
        Some(_) => future.as_mut().poll(cx).map(Some),
        None => Poll::Ready(None),
    });

    // The set polls its future only when that was woken, and not whenever the task is.
    FuturesUnordered::from_iter([limited]).next().await.flatten()
}
