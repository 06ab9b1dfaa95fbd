//! Repairs a member that is out of service: the leader replaces its replica with a full snapshot.
//!
//! Raft ignores a snapshot that is not newer than the member's commit index, so the leader first commits a blank entry.
//! The member cannot have that entry, because it exchanges no Raft messages while it is out of service.

use std::time::Duration;

use storage::{Alarm, AlarmKind};
use tokio::time::{sleep, timeout};

use super::compare::update_alarm;
use crate::{Member, RaftStore, SnapshotData, network, types::Snapshot};

/// How long to wait for the blank entry to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a transfer is resumed after a broken connection before a new snapshot is taken.
const MAX_RESUMES: u32 = 20;
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// While this member is the leader, repairs every peer that reports being out of service. Runs until the store closes.
pub(super) async fn run(store: RaftStore) {
    let (mut corrupt_peers, mut leadership) = (store.local.corrupt_peers.subscribe(), store.leadership());
    loop {
        let is_leader = leadership.borrow_and_update().is_some();
        let needed = is_leader && !corrupt_peers.borrow_and_update().is_empty();
        if needed {
            store.repair_corrupt_peers().await;
        }
        tokio::select! {
            _ = corrupt_peers.changed() => {}
            _ = leadership.changed() => {}
            () = sleep(RETRY_DELAY), if needed && !store.local.corrupt_peers.borrow().is_empty() => {}
            () = store.local.closing.cancelled() => return,
        }
    }
}

impl RaftStore {
    /// Repairs all peers that have reported being out of service.
    async fn repair_corrupt_peers(&self) {
        let corrupt_peers = self.local.corrupt_peers.borrow().clone();
        let members = self.members();
        for id in corrupt_peers {
            let Some(member) = members.iter().find(|member| member.id == id) else {
                self.local.mark_recovered(id);
                continue;
            };
            if self.leadership.own.borrow().is_none() || self.local.service.out_of_service().is_some() {
                return;
            }

            let alarm = Alarm { member: id, kind: AlarmKind::Corrupt };
            if !self.keyspace.is_alarmed(alarm) {
                update_alarm(self, alarm, true).await;
            }

            match self.repair(member).await {
                Ok(()) => {
                    tracing::warn!(server = id, "replaced the server's replica; it is back in service");
                    self.local.mark_recovered(id);
                    // The next comparison disarms the alarm once the digests match.
                    self.local.compare_now.notify_one();
                }
                Err(error) => tracing::warn!(server = id, error, "failed to replace the server's replica"),
            }
        }
    }

    async fn repair(&self, member: &Member) -> Result<(), String> {
        let committed = timeout(COMMIT_TIMEOUT, self.raft.write_blank()).await;
        committed.map_err(|_| "timed out waiting for a quorum".to_owned())?.map_err(|error| error.to_string())?;

        // Discard any cached snapshot, which predates the blank entry.
        self.local.snapshot_cache.clear();

        let snapshot = self.raft.get_snapshot().await.map_err(|error| error.to_string())?;
        let snapshot = snapshot.ok_or_else(|| "there is no snapshot".to_owned())?;
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|error| error.to_string())?;
        let pinned = snapshot.snapshot.pinned().ok_or_else(|| "the snapshot is not a local one".to_owned())?;
        let peer = self.peers.get(member.id, &member.server);
        let mut resumes_left = MAX_RESUMES;
        loop {
            let snapshot = Snapshot { meta: snapshot.meta.clone(), snapshot: SnapshotData::Pinned(pinned.clone()) };
            match network::send_snapshot(&peer, vote, snapshot, true).await {
                Ok(peer_vote) if peer_vote == vote => return Ok(()),
                Ok(_) => {
                    // The peer was the leader when it stopped, and has since voted for itself in a higher term. It
                    // exchanges no Raft messages, so this member would never learn of that term. Resigning lets another
                    // member win a higher one.
                    self.resign().await;
                    return Err("the server has voted in a later term".to_owned());
                }
                Err(error) if resumes_left == 0 || !error.is_resumable() => return Err(error.to_string()),
                // The next attempt skips the part that has already arrived.
                Err(error) => tracing::warn!(server = member.id, %error, "snapshot transfer was interrupted; resuming"),
            }

            resumes_left -= 1;
            sleep(RETRY_DELAY).await;
        }
    }
}
