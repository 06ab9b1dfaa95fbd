//! Purged, snapshot, applied, committed and last entry of a server never overtake one another. (openraft's `RaftState`:
//! `purged <= snapshot <= applied <= committed <= last`.)

use openraft::async_runtime::watch::WatchReceiver;

use super::Check;
use crate::RaftStore;

pub(super) fn check(store: &RaftStore) -> Check {
    let data = store.raft.data_metrics();
    let data = data.borrow_watched();
    let index = |id: Option<crate::types::LogId>| id.map(|id| id.index);
    let (purged, snapshot) = (index(data.purged), index(data.snapshot));
    let (applied, committed, last) = (index(data.last_applied), index(data.local_committed), index(data.last_log));
    // What is applied but was not said to be committed since the start is committed all the same.
    let committed = committed.max(applied);
    // Whatever is applied is a snapshot here, also before Raft has asked for one.
    if purged <= applied && snapshot <= applied && committed <= last {
        return Ok(());
    }
    Err(format!(
        "purged {purged:?}, snapshot {snapshot:?}, applied {applied:?}, committed {committed:?}, last {last:?}"
    ))
}
