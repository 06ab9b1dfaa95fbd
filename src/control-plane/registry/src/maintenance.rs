//! Background work on every server: fetch missing files, delete unreferenced ones, and expire records.
//!
//! It writes only when something has expired, so an idle cluster stays silent.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use component_base::Backoff;
use futures::{FutureExt, StreamExt};
use jiff::SignedDuration;
use oci::Digest;
use storage::{KeyRange, RangeRequest, WatchStream};
use tokio::time::{Instant, sleep};

use crate::{
    Registry,
    blobs::REPLICA_GRACE,
    error::Error,
    repository::{Blob, Cutoffs, Repository},
};

/// The interval of garbage collection in the store.
const COLLECTION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Coalesces the changes of one push. No client waits for this.
const SETTLE_DELAY: Duration = Duration::from_millis(500);
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), COLLECTION_INTERVAL);
/// How long an uploaded blob waits for its manifest.
pub const UPLOAD_RETENTION: SignedDuration = SignedDuration::from_hours(6);
/// How long the blobs of a deleted manifest remain, so that a client can push it again.
pub const RELEASE_RETENTION: SignedDuration = SignedDuration::from_mins(10);
/// How long an untagged manifest is kept after its push if no workload uses it.
pub const UNTAGGED_RETENTION: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Replaces both retention periods while the registry is more than half full.
pub const RETENTION_UNDER_PRESSURE: SignedDuration = SignedDuration::from_hours(1);
const WORKLOADS_PER_READ: usize = 250;

pub async fn run(registry: &Registry) {
    let mut member_changes = registry.replicator.peers.changes().fuse();
    let mut backoff = BACKOFF;
    let mut next_collection = Instant::now() + COLLECTION_INTERVAL;
    loop {
        registry.uploads.expire(Instant::now());
        if Instant::now() >= next_collection {
            next_collection = Instant::now() + COLLECTION_INTERVAL;
            if let Err(error) = collect_garbage(registry).await {
                tracing::warn!(%error, "failed to collect the registry's garbage");
            }
        }

        // The watch starts before the read, so no change is missed.
        let changes = registry.metadata.watch();
        let delay = match sync_files(registry, Instant::now()).await {
            Ok(any_held) => {
                backoff.reset();
                if any_held { REPLICA_GRACE } else { COLLECTION_INTERVAL }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to synchronize the registry's blobs; retrying");
                backoff.next_delay()
            }
        };

        tokio::select! {
            () = next_change(changes) => {}
            Some(()) = member_changes.next() => {}
            () = tokio::time::sleep_until(next_collection.min(Instant::now() + delay)) => {}
        }
        sleep(SETTLE_DELAY).await;
    }
}

/// Resolves when a record changes. If the watch fails, it never does, and the caller's timer takes over.
async fn next_change(changes: Result<WatchStream, Error>) {
    if let Ok(mut changes) = changes {
        while let Some(batch) = changes.next().await {
            if !batch.is_ok_and(|batch| batch.events.is_empty()) {
                return;
            }
        }
    }
    std::future::pending().await
}

/// Makes the local files match the records as of `now` or later. Returns whether an unreferenced file is still held.
pub async fn sync_files(registry: &Registry, now: Instant) -> Result<bool, Error> {
    let repositories = registry.metadata.list().await?;
    let files = repositories.values().flat_map(|repository| repository.files());
    let files: BTreeMap<Digest, Blob> = files.map(|blob| (blob.digest, blob)).collect();

    let blobs = registry.blobs.clone();
    let sweep = move || {
        let any_held = blobs.sweep(|digest| files.contains_key(digest), now);
        (any_held, files.into_values().filter(|blob| !blobs.contains(*blob)).collect::<Vec<_>>())
    };
    // The task fails only if the runtime is shutting down.
    let (any_held, missing) = tokio::task::spawn_blocking(sweep).map(Result::unwrap_or_default).await;

    // One file that is lost must not hold back the others.
    let mut result = Ok(any_held);
    for blob in missing {
        if let Err(error) = registry.replicator.fetch(blob, None).await {
            result = Err(error);
        }
    }
    result
}

/// Removes the records of expired uploads and of expired, unused manifests.
pub async fn collect_garbage(registry: &Registry) -> Result<(), Error> {
    let mut repositories = registry.metadata.list().await?;
    let under_pressure = registry.is_half_full();
    let cutoff = |retention: SignedDuration| {
        let retention = if under_pressure { RETENTION_UNDER_PRESSURE } else { retention };
        registry.clock.now().as_second() - retention.as_secs()
    };
    let cutoffs = Cutoffs { uploads: cutoff(UPLOAD_RETENTION), manifests: cutoff(UNTAGGED_RETENTION) };

    let records = repositories.values().flat_map(|repository| repository.manifests.values());
    let kept: HashSet<Digest> = records.flat_map(|record| record.keeps.iter().copied()).collect();

    // Reading all workloads is expensive, so first check whether anything has expired at all.
    repositories.retain(|_, repository| {
        let before = repository.clone();
        repository.collect_garbage(cutoffs, &kept);
        *repository != before
    });
    if repositories.is_empty() {
        return Ok(());
    }

    let mut in_use = digests_in_workloads(registry).await?;
    in_use.extend(kept);
    for name in repositories.keys() {
        let collect = |repository: &mut Repository| {
            repository.collect_garbage(cutoffs, &in_use);
            Ok(())
        };
        registry.metadata.update(name, collect).await?;
    }
    Ok(())
}

/// Finds every digest in the workloads' JSON, which covers images, image volumes and the image IDs in a Pod's status.
async fn digests_in_workloads(registry: &Registry) -> Result<HashSet<Digest>, Error> {
    let mut digests = HashSet::new();
    for prefix in &registry.workload_prefixes {
        let mut range = KeyRange::prefix(prefix.clone());
        loop {
            let request = RangeRequest { limit: WORKLOADS_PER_READ, ..RangeRequest::new(range.clone()) };
            let page = registry.metadata.store.range(request).await?;
            for object in &page.kvs {
                digests.extend(Digest::find_all(&String::from_utf8_lossy(&object.value)));
            }

            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            range.start = [&last.key[..], b"\0"].concat().into();
        }
    }
    Ok(digests)
}
