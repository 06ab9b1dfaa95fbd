//! Reading through the own disk, slowly: what it holds is to be what was written there.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use storage::{Alarm, StoreError, keyspace::Scrubbed};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{
    Guard,
    compare::{raise, serving},
};
use crate::{Member, RaftStore};

/// How many times as long as usual a disk is left alone on which nothing has changed.
const IDLE: u32 = 28;
/// When to look again whether the alarm can be raised, and whether others can go on alone.
const AGAIN: Duration = Duration::from_millis(500);

/// Reads through the disk after the start and then now and then, until the store closes; sooner when another copy was
/// installed, or another server finds something wrong with what this one has.
pub(super) async fn run(store: RaftStore, guard: Guard) {
    let (mut applied, mut service) = (store.local.digests.last(), store.local.service.changes());
    loop {
        let read = *applied.borrow_and_update();
        let serves = service.borrow_and_update().is_none();
        if serves && let Some(damage) = scrub(&store, guard.scrub_bytes_per_second).await {
            damaged(&store, damage, &service).await;
        }
        let due = async {
            sleep(guard.scrub).await;
            if *applied.borrow() == read {
                let _ = timeout(guard.scrub.saturating_mul(IDLE - 1), applied.changed()).await;
            }
        };
        let suspected = async {
            sleep(guard.compare).await;
            store.local.seen.suspected().await;
        };
        tokio::select! {
            () = due => {}
            () = suspected => {}
            changed = service.changed() => if changed.is_err() { return },
        }
    }
}

/// The disk does not hold what was written there.
struct Damaged {
    why: String,
    /// Whether all of it can be read.
    readable: bool,
}

/// Reads through the disk once.
async fn scrub(store: &RaftStore, bytes_per_second: u64) -> Option<Damaged> {
    let (keyspace, closing) = (store.keyspace.clone(), store.local.closing.clone());
    // In a simulation nobody may wait, and nothing takes time.
    let rate = if store.local.disk.is_real() { bytes_per_second } else { 0 };
    let begin = Instant::now();
    let pace = move |so_far: Scrubbed| {
        if let Some(due) = so_far.bytes.saturating_mul(1000).checked_div(rate) {
            thread::sleep(Duration::from_millis(due).saturating_sub(begin.elapsed()));
        }
        !closing.is_cancelled()
    };
    match store.blocking(move || keyspace.scrub(pace)).await {
        Ok(None) => {}
        Ok(Some(Ok(scrubbed))) => {
            store.local.seen.scrubbed(scrubbed.bytes);
            store.local.digests.scrubbed(false);
            tracing::debug!(scrubbed.records, scrubbed.bytes, "the disk holds what was written there");
        }
        Ok(Some(Err(damage))) => return Some(Damaged { why: damage.to_string(), readable: true }),
        Err(error @ StoreError::Corrupt { .. }) => return Some(Damaged { why: error.to_string(), readable: false }),
        Err(error) => tracing::warn!(%error, "the disk could not be read through"),
    }
    None
}

/// The own copy is damaged. As soon as the others can go on without this server it is replaced. Until then this server stays,
/// since without it there would be no quorum, and nothing is written; a person may decide otherwise. What is readable of the
/// only copy is taken for right then, so that it can be gone on with.
async fn damaged(store: &RaftStore, damage: Damaged, service: &watch::Receiver<Option<Arc<str>>>) {
    let Damaged { why, readable } = damage;
    let (mut told, mut disputed) = (false, false);
    loop {
        let spared = store.spared().await;
        if service.has_changed().unwrap_or(true) {
            // By a comparison: it is another copy by now, or will be.
            return;
        }
        if spared.is_some() {
            return store.leave_service(&why).await;
        }
        if !told {
            tell(store, &why).await;
            told = true;
        }
        if disputed && !store.keyspace.is_alarmed(Alarm::DISPUTED) {
            break;
        }
        disputed = disputed || raise(store, Alarm::DISPUTED, true).await;
        sleep(AGAIN).await;
    }
    let alone = store.members().iter().all(|member| !member.voter || member.id == store.id());
    if alone && readable {
        let keyspace = store.keyspace.clone();
        match store.blocking(move || keyspace.accept()).await {
            Ok(()) => store.local.digests.scrubbed(false),
            Err(error) => tracing::error!(%error, "the damaged copy cannot be read through"),
        }
    }
}

/// Sees to it that nobody relies on the own copy, which is damaged and stays for now.
async fn tell(store: &RaftStore, why: &str) {
    tracing::error!(
        "this server's copy of the store is damaged, and there is no majority of others that could replace it: nothing is \
         written until there is one, or what is there is taken for right with `coracle alarm disarm`: {why}"
    );
    // Else the next comparison finds the sums alike, which speak of what was written, and takes the alarm back.
    store.local.digests.scrubbed(true);
    // Another may have a good copy to send to others.
    store.resign().await;
}

impl RaftStore {
    /// A token if the others can go on without this server, and give it another copy. From before they are asked until it is
    /// dropped they cannot count on this one: else two that ask at once would both leave, and nobody could repair them.
    pub(crate) async fn spared(&self) -> Option<TaskTrackerToken> {
        let members = self.members();
        let own = members.iter().find(|member| member.id == self.id())?;
        let others: Vec<&Member> = members.iter().filter(|member| member.voter && member.id != own.id).collect();
        let voters = others.len() + usize::from(own.voter);
        let leaving = self.local.leaving.token();
        (!own.voter || (others.len() > voters / 2 && serving(self, &others).await > voters / 2)).then_some(leaving)
    }
}
