//! The leader disarms the alarms that their members cannot: all those of removed members, and the `NOSPACE` alarms of
//! unreachable ones.
//!
//! An unreachable member needs no space. If the quota is exceeded, the other members have raised their own alarms, and
//! the member raises its alarm again when it returns.

use std::time::Duration;

use storage::{Alarm, AlarmKind, Alarms};
use tokio::time::sleep;

use super::compare::update_alarm;
use crate::RaftStore;

/// How long an alarm must stay stale. A new leader counts every member as unreachable until it responds.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Checks whenever the membership, the alarms or the leadership change, until the store closes.
pub(super) async fn run(store: RaftStore) {
    let (mut members, mut alarms, mut term) = (store.membership(), store.keyspace.alarm_changes(), store.leadership());
    loop {
        members.mark_unchanged();
        alarms.mark_unchanged();
        let is_leader = term.borrow_and_update().is_some();
        let stale = if is_leader { stale_alarms(&store) } else { Alarms::new() };
        if !stale.is_empty() {
            sleep(GRACE_PERIOD).await;
            for alarm in &stale & &stale_alarms(&store) {
                update_alarm(&store, alarm, false).await;
            }
            continue;
        }

        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            changed = alarms.changed() => if changed.is_err() { return },
            changed = term.changed() => if changed.is_err() { return },
        }
    }
}

fn stale_alarms(store: &RaftStore) -> Alarms {
    let members = store.members();
    let mut alarms = store.keyspace.replicated_alarms();
    alarms.retain(|alarm| match members.iter().find(|member| member.id == alarm.member) {
        Some(member) => member.silent && alarm.kind == AlarmKind::NoSpace,
        None => *alarm != Alarm::CLUSTER_CORRUPT,
    });
    alarms
}
