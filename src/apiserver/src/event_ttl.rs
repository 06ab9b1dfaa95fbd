//! Deletes Events after one hour, like kube-apiserver's `--event-ttl`. The store compacts old revisions by itself.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use storage::StoreError;

use crate::{
    cacher::{Entry, ListQuery, ResourceCache, Scope, extract},
    core::Core,
    keys,
    registry::commit::Mutation,
};

/// Time to live of an Event, counted from its last occurrence.
const EVENT_TTL: SignedDuration = SignedDuration::from_hours(1);
/// Minimum interval between scans, each of which reads all Events from the store.
const MIN_SCAN_INTERVAL: SignedDuration = SignedDuration::from_mins(1);
/// Maximum Events deleted per transaction.
const BATCH_SIZE: usize = 256;

/// Returns the latest timestamp in an encoded Event.
fn last_seen(event: &[u8]) -> Option<Timestamp> {
    let pointers = ["/lastTimestamp", "/series/lastObservedTime", "/eventTime", "/metadata/creationTimestamp"];
    extract(event, &pointers).ok()?.iter().filter_map(|time| time.as_str()?.parse().ok()).max()
}

/// Deletes expired Events forever. Sleeps until the next expiry or, if there are no Events, until one is created.
pub async fn expire_events(core: Arc<Core>) {
    let Some(cache) = core.cacher.resource("", "events") else { return };
    let mut changes = cache.cursor(None);
    loop {
        let next = delete_expired(&core, &cache).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to delete expired events");
            Some(core.clock.now())
        });
        match next {
            Some(next) => {
                let wait = next.duration_since(core.clock.now()).clamp(MIN_SCAN_INTERVAL, EVENT_TTL);
                tokio::time::sleep(wait.unsigned_abs()).await;
            }
            None => changes.changed().await,
        }
    }
}

/// Deletes the expired Events. Returns the time at which the next one expires.
async fn delete_expired(core: &Core, cache: &ResourceCache) -> Result<Option<Timestamp>, StoreError> {
    let now = core.clock.now();
    let (mut expired, mut next) = (Vec::new(), None::<Timestamp>);
    // No entry is selected, so the scan never holds all Events in memory.
    let mut visit = |event: &Entry| {
        let seen = last_seen(event.encoded.stored()).unwrap_or(now);
        match seen.saturating_add(EVENT_TTL).unwrap_or(Timestamp::MAX) {
            expiry if expiry <= now => expired.push(keys::full("", "events", event.namespace(), event.name())),
            expiry => next = Some(next.map_or(expiry, |next| next.min(expiry))),
        }
        false
    };
    core.cacher.list(cache, &ListQuery::new(&Scope::All), &mut visit).await?;

    for batch in expired.chunks(BATCH_SIZE) {
        let mut mutation = Mutation::default();
        for key in batch {
            mutation.delete(key.clone());
        }
        mutation.commit(&core.store).await?;
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn last_seen_is_latest_timestamp() {
        let event = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}, "lastTimestamp": "2026-01-01T02:00:00Z",
            "eventTime": null, "series": {"lastObservedTime": "2026-01-01T01:00:00.000000Z"}});
        assert_eq!(last_seen(event.to_string().as_bytes()), Some("2026-01-01T02:00:00Z".parse().unwrap()));
        assert_eq!(last_seen(br#"{"metadata": {"name": "x"}}"#), None);
    }
}
