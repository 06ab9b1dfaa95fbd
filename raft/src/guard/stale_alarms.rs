//! The leader disarms the alarms of removed members, which can no longer do so themselves.

use std::{collections::BTreeSet, time::Duration};

use storage::Alarm;
use tokio::time::sleep;

use super::compare::update_alarm;
use crate::RaftStore;

/// Delay before a failed disarm is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Checks whenever the membership, the alarms or the leadership change, until the store closes.
pub(super) async fn run(store: RaftStore) {
    let (mut members, mut alarms, mut term) = (store.membership(), store.keyspace.alarm_changes(), store.leadership());
    loop {
        members.mark_unchanged();
        alarms.mark_unchanged();
        let is_leader = term.borrow_and_update().is_some();
        let done = !is_leader || disarm_stale(&store).await;
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            changed = alarms.changed() => if changed.is_err() { return },
            changed = term.changed() => if changed.is_err() { return },
            () = sleep(RETRY_DELAY), if !done => {}
        }
    }
}

/// Disarms all stale alarms, and returns whether that succeeded.
async fn disarm_stale(store: &RaftStore) -> bool {
    let members: BTreeSet<u64> = store.members().iter().map(|member| member.id).collect();
    let mut done = true;
    for alarm in store.keyspace.alarms() {
        if alarm != Alarm::CLUSTER_CORRUPT && !members.contains(&alarm.member) {
            done &= update_alarm(store, alarm, false).await;
        }
    }
    done
}
