//! Entries with the same log ID have the same predecessor. (Raft, section 5.3: log matching.)

use super::Check;
use crate::simulation::observer::{Observer, StorageEvent};

pub(super) fn check(observer: &Observer, server: &str, event: &StorageEvent<'_>) -> Check {
    let StorageEvent::Appended(entry) = event else { return Ok(()) };
    let id = entry.log_id;
    let last = observer.servers.get(server).and_then(super::super::observer::Log::last);
    if let Some(last) = last
        && id.index != last.index + 1
    {
        return Err(format!("{id} was appended after {last}"));
    }

    match observer.entries.get(&id) {
        // After a snapshot, the previous entry may be unknown.
        Some((before, _)) if before.is_some() && last.is_some() && *before != last => {
            Err(format!("{id} follows {last:?} here and {before:?} elsewhere"))
        }
        _ => Ok(()),
    }
}
