//! All servers apply the same entry at each index, with the same outcome. (Raft, section 5.4.3, plus determinism.)

use super::Check;
use crate::simulation::observer::{Observer, StorageEvent};

pub(super) fn check(observer: &Observer, event: &StorageEvent<'_>) -> Check {
    let StorageEvent::Applied { entry, hash, outcome } = event else { return Ok(()) };
    let Some(first) = observer.applied.get(&entry.index) else { return Ok(()) };
    if first.id != *entry || first.hash != *hash {
        return Err(format!("{entry} was applied, but another server applied {}", first.id));
    }
    if first.outcome != **outcome {
        return Err(format!("{entry} resulted in {outcome:?}, but in {:?} on another server", first.outcome));
    }
    Ok(())
}
