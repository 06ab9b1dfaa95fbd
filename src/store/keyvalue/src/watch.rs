//! Long polls that return once a read has another result than the client's.
//!
//! A watch compares results instead of revisions. So it needs no history, and continues on any server, also after a restore.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use guest_data::blocking;
use keyvalue_proto::{Output, Reply, Request, Results, WATCH_TIMEOUT};
use storage::{KeyRange, SharedStore, StoreError, WatchBatch, WatchRequest};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    Service, layout,
    rate_limit::KEY_COST,
    read::{REQUEST_COST, read},
};

/// The minimum time between two comparisons of a watch.
const COMPARE_INTERVAL: Duration = Duration::from_millis(100);
/// A comparison stops once it has cost this much, and reports its remaining reads as changed.
const COMPARE_COST_MAX: u64 = 16 << 20;
/// The waiting revisions that one comparison covers.
const REVISIONS_MAX: usize = 1024;

/// The outcome of repeating a watch's reads.
struct Comparison {
    has_changed: Vec<bool>,
    /// The prefixes of the buckets, and the keys of the API objects, that were read.
    sources: BTreeSet<Bytes>,
}

impl Comparison {
    fn is_affected_by(&self, batch: &WatchBatch) -> bool {
        batch.events.iter().map(|event| &event.kv.key).any(|key| {
            let nearest = self.sources.range::<Bytes, _>(..=key).next_back();
            nearest.is_some_and(|source| key.starts_with(source))
        })
    }

    fn into_reply(self) -> Reply {
        let outcomes = self.has_changed.into_iter().map(|has_changed| Output::Boolean(has_changed).into()).collect();
        Reply::Results(Results { outcomes, revision: 0 })
    }
}

/// Runs a watch. It fails as soon as either store is out of service, since it could then miss a change.
pub(crate) async fn execute(service: &Arc<Service>, request: Request) -> Result<Reply, StoreError> {
    if let Some(throttled) = service.read_limiter.throttle(&request.namespace) {
        return Ok(throttled);
    }

    let deadline = Instant::now() + WATCH_TIMEOUT;
    let mut streams = vec![changes(&service.store, KeyRange::prefix(layout::entries(&request.namespace_uid)))?.boxed()];
    for range in service.containers.ranges(&request.namespace) {
        streams.push(changes(&service.containers.store, range)?.boxed());
    }
    let mut revisions = pin!(stream::select_all(streams).ready_chunks(REVISIONS_MAX));

    service.store.current_revision().await?;
    let request = Arc::new(request);
    loop {
        let comparison = compare(service.clone(), request.clone()).await?;
        if comparison.has_changed.contains(&true) {
            return Ok(comparison.into_reply());
        }

        sleep(COMPARE_INTERVAL).await;
        loop {
            let Ok(Some(batches)) = timeout_at(deadline, revisions.next()).await else {
                return Ok(comparison.into_reply());
            };
            let batches: Vec<_> = batches.into_iter().collect::<Result<_, _>>()?;
            if batches.iter().any(|batch| comparison.is_affected_by(batch)) {
                break;
            }
        }
    }
}

/// Watches a range. The stream ends with an error.
fn changes(
    store: &SharedStore,
    range: KeyRange,
) -> Result<impl Stream<Item = Result<WatchBatch, StoreError>> + use<>, StoreError> {
    let out_of_service = store.serving().cancelled_owned();
    let batches = store.watch(WatchRequest { range, start_revision: None })?;
    let end = StoreError::Unavailable("the server has gone out of service".to_owned());
    Ok(batches.take_until(out_of_service).chain(stream::iter([Err(end)])))
}

async fn compare(service: Arc<Service>, request: Arc<Request>) -> Result<Comparison, StoreError> {
    let slot = service.read_slots.clone().acquire_owned().await;
    blocking(move || {
        let _slot = slot;
        let mut has_changed = vec![true; request.watch.len()];
        let mut sources = Vec::new();
        let mut cost = REQUEST_COST;
        for (watched, has_changed) in request.watch.iter().zip(&mut has_changed) {
            let (output, bytes) = read(&service, &request, &watched.operation, &mut sources)?;
            sources.push(layout::bucket(&request.namespace_uid, &watched.operation.bucket).into());
            *has_changed = output.digest() != watched.digest;
            cost += KEY_COST + bytes;
            if cost >= COMPARE_COST_MAX {
                break;
            }
        }

        service.read_limiter.charge(&request.namespace, cost);
        Ok(Comparison { has_changed, sources: sources.into_iter().collect() })
    })
    .await
}
