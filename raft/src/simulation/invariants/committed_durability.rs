//! An entry that any server has applied is never truncated or overwritten. (Raft, section 5.4.)

use super::Check;
use crate::simulation::observer::{Observer, StorageEvent};

pub(super) fn check(observer: &Observer, server: &str, event: &StorageEvent<'_>) -> Check {
    match event {
        StorageEvent::Truncated { from } => {
            let own = observer.servers.get(server).into_iter().flat_map(|log| log.entries.range(from..));
            let mut committed =
                own.filter(|(index, id)| observer.applied.get(index).is_some_and(|applied| applied.id == **id));
            committed.next().map_or(Ok(()), |(_, id)| Err(format!("{id} was truncated after it was applied")))
        }
        StorageEvent::Purged(upto) => {
            let applied = observer.servers.get(server).and_then(|log| log.applied);
            if applied.as_ref() >= Some(upto) {
                return Ok(());
            }
            Err(format!("entries up to {upto} were purged, but only {applied:?} is applied"))
        }
        _ => Ok(()),
    }
}
