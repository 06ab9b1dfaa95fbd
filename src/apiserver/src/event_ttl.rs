//! Deletes Events after one hour, like kube-apiserver's `--event-ttl`. The store compacts old revisions by itself.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::{
    cacher::{Entry, Scope},
    core::Core,
    keys,
    registry::commit::Mutation,
};

/// Time to live of an Event, counted from its last occurrence.
const EVENT_TTL: SignedDuration = SignedDuration::from_hours(1);
/// Maximum Events deleted per transaction.
const BATCH_SIZE: usize = 256;

/// Returns the latest timestamp in an Event.
fn last_seen(event: &Value) -> Option<Timestamp> {
    let pointers = ["/lastTimestamp", "/series/lastObservedTime", "/eventTime", "/metadata/creationTimestamp"];
    pointers.iter().filter_map(|pointer| event.pointer(pointer)?.as_str()?.parse().ok()).max()
}

/// Deletes expired Events forever. Sleeps until the next expiry or, if there are no Events, until one is created.
pub async fn expire_events(core: Arc<Core>) {
    let Some(cache) = core.cacher.resource("", "events") else { return };
    let mut changes = cache.snapshot(&Scope::All).1;
    loop {
        let now = core.clock.now();
        let events: Vec<(Arc<Entry>, Timestamp)> = cache
            .list(&Scope::All, None, |_| true)
            .0
            .into_iter()
            .map(|entry| {
                // `decode` does not cache, so thousands of Events do not stay decoded in memory.
                let seen = last_seen(&entry.decode()).unwrap_or(now);
                (entry, seen.saturating_add(EVENT_TTL).unwrap_or(Timestamp::MAX))
            })
            .collect();
        let (expired, live): (Vec<_>, Vec<_>) = events.into_iter().partition(|(_, expiry)| *expiry <= now);
        for batch in expired.chunks(BATCH_SIZE) {
            let mut mutation = Mutation::default();
            for (entry, _) in batch {
                mutation.delete(keys::full("", "events", entry.namespace(), entry.name()));
            }
            if let Err(error) = mutation.commit(&core.store).await {
                tracing::warn!(%error, "failed to delete expired events");
            }
        }

        let next = live.iter().map(|(_, expiry)| *expiry).min();
        drop(live);
        match next {
            Some(next) => {
                let wait = next.duration_since(core.clock.now()).max(SignedDuration::from_secs(1));
                tokio::time::sleep(wait.unsigned_abs()).await;
            }
            None => changes.changed().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn last_seen_is_latest_timestamp() {
        let event = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}, "lastTimestamp": "2026-01-01T02:00:00Z",
            "eventTime": null, "series": {"lastObservedTime": "2026-01-01T01:00:00.000000Z"}});
        assert_eq!(last_seen(&event), Some("2026-01-01T02:00:00Z".parse().unwrap()));
        assert_eq!(last_seen(&json!({"metadata": {"name": "x"}})), None);
    }
}
