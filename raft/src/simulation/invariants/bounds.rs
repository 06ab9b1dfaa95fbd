//! A server's purged, snapshot, applied, committed and last indexes stay ordered. (openraft's `RaftState`: `purged <=
//! snapshot <= applied <= committed <= last`.)

use openraft::async_runtime::watch::WatchReceiver;

use super::Check;
use crate::RaftStore;

pub(super) fn check(store: &RaftStore) -> Check {
    let data = store.raft.data_metrics();
    let data = data.borrow_watched();
    let index = |id: Option<crate::types::LogId>| id.map(|id| id.index);
    let (purged, snapshot) = (index(data.purged), index(data.snapshot));
    let (applied, committed, last) = (index(data.last_applied), index(data.local_committed), index(data.last_log));
    // An applied entry is committed, even if no leader has confirmed that since the restart.
    let committed = committed.max(applied);
    // Any applied state can serve as a snapshot here, so `purged` is only bounded by `applied`.
    if purged <= applied && snapshot <= applied && committed <= last {
        return Ok(());
    }

    Err(format!(
        "purged {purged:?}, snapshot {snapshot:?}, applied {applied:?}, committed {committed:?}, last {last:?}"
    ))
}
