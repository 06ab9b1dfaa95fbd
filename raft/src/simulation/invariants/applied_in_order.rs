//! A process applies every entry exactly once, in log order. (Raft, figure 3: state machine safety; openraft's
//! `RaftStateMachine::apply`.)

use super::Check;
use crate::simulation::observer::{Observer, StorageEvent};

pub(super) fn check(observer: &Observer, server: &str, event: &StorageEvent<'_>) -> Check {
    let before = observer.servers.get(server).and_then(|log| log.applied);
    match event {
        StorageEvent::Applied { entry, .. } => {
            let expected = before.map_or(0, |before| before.index + 1);
            if entry.index == expected {
                return Ok(());
            }
            Err(format!("{entry} was applied, expected index {expected}"))
        }
        StorageEvent::Installed(last) if *last < before => {
            Err(format!("installed a snapshot at {last:?}, but {before:?} was already applied"))
        }
        _ => Ok(()),
    }
}
