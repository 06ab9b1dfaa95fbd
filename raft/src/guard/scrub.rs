//! Periodic, rate-limited scrubs of the local replica.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use storage::{Alarm, StoreError, keyspace::ScrubStats};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{
    GuardOptions,
    compare::{count_in_service, update_alarm},
};
use crate::{Member, RaftStore};

/// Factor by which the scrub interval grows while nothing changes.
const IDLE_FACTOR: u32 = 28;
/// Delay between attempts to raise the alarm or to leave service.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Scrubs at startup and then periodically, until the store closes. Scrubs early after a snapshot has repaired the
/// replica, or when a peer suspects corruption.
pub(super) async fn run(store: RaftStore, guard: GuardOptions) {
    let (mut applied, mut service) = (store.local.digests.last(), store.local.service.changes());
    loop {
        let scrubbed_index = *applied.borrow_and_update();
        let in_service = service.borrow_and_update().is_none();
        if in_service && let Some(corruption) = scrub(&store, guard.scrub_bytes_per_second).await {
            handle_corruption(&store, corruption, &service).await;
        }

        let due = async {
            sleep(guard.scrub_interval).await;
            if *applied.borrow() == scrubbed_index {
                let _ = timeout(guard.scrub_interval.saturating_mul(IDLE_FACTOR - 1), applied.changed()).await;
            }
        };

        let scrub_requested = async {
            sleep(guard.compare_interval).await;
            store.local.stats.scrub_requested().await;
        };
        tokio::select! {
            () = due => {}
            () = scrub_requested => {}
            changed = service.changed() => if changed.is_err() { return },
        }
    }
}

/// Corruption found by a scrub.
struct Corruption {
    reason: String,
    /// Whether all records are still readable, so that only the checksums mismatch.
    readable: bool,
}

/// Runs one scrub.
async fn scrub(store: &RaftStore, bytes_per_second: u64) -> Option<Corruption> {
    let (keyspace, closing) = (store.keyspace.clone(), store.local.closing.clone());
    // A simulation must not block its thread, so it is not throttled.
    let rate = if store.local.disk.is_real() { bytes_per_second } else { 0 };
    let started = Instant::now();
    let pace = move |stats: ScrubStats| {
        if let Some(due) = stats.bytes.saturating_mul(1000).checked_div(rate) {
            thread::sleep(Duration::from_millis(due).saturating_sub(started.elapsed()));
        }
        !closing.is_cancelled()
    };

    match store.blocking(move || keyspace.scrub(pace)).await {
        Ok(None) => {}
        Ok(Some(Ok(stats))) => {
            store.local.stats.record_scrub(stats.bytes);
            store.local.digests.set_corrupt(false);
            tracing::debug!(stats.records, stats.bytes, "scrub found no corruption");
        }
        Ok(Some(Err(corruption))) => return Some(Corruption { reason: corruption.to_string(), readable: true }),
        Err(error @ StoreError::Corrupt { .. }) => {
            return Some(Corruption { reason: error.to_string(), readable: false });
        }
        Err(error) => tracing::warn!(%error, "failed to scrub the store"),
    }

    None
}

/// Handles corruption of the local replica. As soon as the peers have a quorum without this member, it leaves service
/// to be repaired. Until then it stays, because the quorum needs it, and the cluster-wide alarm blocks writes. If an
/// operator disarms that alarm on a sole voter, its readable data is accepted as correct.
async fn handle_corruption(store: &RaftStore, corruption: Corruption, service: &watch::Receiver<Option<Arc<str>>>) {
    let Corruption { reason, readable } = corruption;
    let (mut quarantined, mut alarm_raised) = (false, false);
    loop {
        let permit = store.try_begin_leave().await;
        if service.has_changed().unwrap_or(true) {
            // A comparison has taken this member out of service, so the replica has been or will be replaced.
            return;
        }
        if permit.is_some() {
            return store.leave_service(&reason).await;
        }

        if !quarantined {
            quarantine(store, &reason).await;
            quarantined = true;
        }

        if alarm_raised && !store.keyspace.is_alarmed(Alarm::CLUSTER_CORRUPT) {
            break;
        }
        alarm_raised = alarm_raised || update_alarm(store, Alarm::CLUSTER_CORRUPT, true).await;
        sleep(RETRY_DELAY).await;
    }

    let alone = store.members().iter().all(|member| !member.voter || member.id == store.id());
    if alone && readable {
        let keyspace = store.keyspace.clone();
        match store.blocking(move || keyspace.reset_checksums()).await {
            Ok(()) => store.local.digests.set_corrupt(false),
            Err(error) => tracing::error!(%error, "failed to recompute checksums of the corrupt replica"),
        }
    }
}

/// Ensures that no peer relies on the corrupt replica while this member has to stay in service.
async fn quarantine(store: &RaftStore, reason: &str) {
    tracing::error!(
        "this server's replica of the store is corrupt, and the other servers have no majority to repair it: writes are \
        blocked until they do, or until `coracle alarm disarm` accepts the data as it is: {reason}"
    );
    // Digests describe what was written, so they still match. The next comparison must not see them and disarm the
    // alarm.
    store.local.digests.set_corrupt(true);
    // Another member may have a good replica to send to followers.
    store.resign().await;
}

impl RaftStore {
    /// Returns a token if the peers have a quorum without this member and can repair it. From before they are queried
    /// until the token is dropped, this member reports itself as leaving. Otherwise two members that check at the same
    /// time could both leave, and no quorum would remain to repair them.
    pub(crate) async fn try_begin_leave(&self) -> Option<TaskTrackerToken> {
        let members = self.members();
        let own = members.iter().find(|member| member.id == self.id())?;
        let others: Vec<&Member> = members.iter().filter(|member| member.voter && member.id != own.id).collect();
        let voters = others.len() + usize::from(own.voter);
        let leaving = self.local.leaving.token();
        (!own.voter || (others.len() > voters / 2 && count_in_service(self, &others).await > voters / 2))
            .then_some(leaving)
    }
}
