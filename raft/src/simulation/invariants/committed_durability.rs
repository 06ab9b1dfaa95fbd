//! What was applied anywhere is never given up nor replaced by anybody. (Raft, section 5.4: a committed entry is never
//! overwritten.)

use super::Check;
use crate::simulation::observer::{Deed, Observer};

pub(super) fn check(observer: &Observer, server: &str, deed: &Deed<'_>) -> Check {
    match deed {
        Deed::Truncated { from } => {
            let own = observer.servers.get(server).into_iter().flat_map(|log| log.entries.range(from..));
            let mut committed =
                own.filter(|(index, id)| observer.applied.get(index).is_some_and(|applied| applied.id == **id));
            committed.next().map_or(Ok(()), |(_, id)| Err(format!("{id} was applied and is given up")))
        }
        Deed::Purged(upto) => {
            let applied = observer.servers.get(server).and_then(|log| log.applied);
            if applied.as_ref() >= Some(upto) {
                return Ok(());
            }
            Err(format!("entries up to {upto} are purged where {applied:?} is applied"))
        }
        _ => Ok(()),
    }
}
