//! Alarms of servers that do not belong to the cluster any more: the leader takes them back, since they cannot do so themselves.

use std::{collections::BTreeSet, time::Duration};

use storage::Alarm;
use tokio::time::sleep;

use super::compare::raise;
use crate::RaftStore;

/// When to try again what could not be decided.
const AGAIN: Duration = Duration::from_secs(1);

/// Looks whenever the members, the alarms or the leader change, until the store closes.
pub(super) async fn run(store: RaftStore) {
    let (mut members, mut alarms, mut term) = (store.membership(), store.keyspace.alarm_changes(), store.leadership());
    loop {
        members.mark_unchanged();
        alarms.mark_unchanged();
        let leads = term.borrow_and_update().is_some();
        let settled = !leads || settle(&store).await;
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            changed = alarms.changed() => if changed.is_err() { return },
            changed = term.changed() => if changed.is_err() { return },
            () = sleep(AGAIN), if !settled => {}
        }
    }
}

/// Takes them back; whether none is left.
async fn settle(store: &RaftStore) -> bool {
    let members: BTreeSet<u64> = store.members().iter().map(|member| member.id).collect();
    let mut settled = true;
    for alarm in store.keyspace.alarms() {
        if alarm != Alarm::DISPUTED && !members.contains(&alarm.member) {
            settled &= raise(store, alarm, false).await;
        }
    }
    settled
}
