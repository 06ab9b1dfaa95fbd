//! Responds to heartbeats without waiting for the disk.
//!
//! openraft responds only once all earlier entries are synced, but its leader waits for just one heartbeat interval.
//! With slow disks, the leader would lose its quorum under any write load.
//!
//! The response to a heartbeat acknowledges no entry. It only confirms that this member has not voted for a later
//! leader, which is all that a read index check relies on. That is known without the disk.

use std::{pin::pin, time::Duration};

use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout};

use crate::{
    RaftStore,
    types::{Append, AppendResult},
};

/// How long to wait for openraft's response, which can also report a conflict.
const RAFT_TIMEOUT: Duration = Duration::from_millis(10);

/// Returns the response to `heartbeat`, if there is one.
pub(super) async fn respond(store: &RaftStore, heartbeat: Append) -> Option<AppendResult> {
    let local = &store.local;
    let leader = heartbeat.vote.leader_id;
    let matching = heartbeat.prev_log_id;
    if local.service.hung_disk().is_some() {
        // Appear unreachable if the others commit without this member. Otherwise the leader may need it for reads.
        let is_needed = heartbeat.leader_commit <= matching;
        return (is_needed && !local.elections.has_voted_after(leader)).then_some(Ok(matching));
    }

    let mut responses = pin!(store.raft.stream_append(stream::iter([heartbeat])));
    let response = match timeout(RAFT_TIMEOUT, responses.next()).await {
        Ok(response) => response?.ok()?,
        Err(_) if local.elections.has_voted_after(leader) => responses.next().await?.ok()?,
        Err(_) => Ok(matching),
    };
    if response.is_ok() {
        local.leader_contact.send_replace(Instant::now());
        matching.iter().for_each(|matching| local.snapshot_receiver.discard_if_obsolete(matching.index));
    }
    Some(response)
}
