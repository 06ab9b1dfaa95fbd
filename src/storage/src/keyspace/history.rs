//! Replays past events from the database for watches.

use super::{Keyspace, layout::Position, view::View};
use crate::{Event, EventKind, KeyRange, StoreError, WatchBatch};

/// Maximum changes scanned per replay step, so that a long history neither blocks nor exhausts memory.
const MAX_CHANGES_PER_STEP: usize = 2048;
/// Maximum bytes of values returned per replay step.
const MAX_BYTES_PER_STEP: usize = 1 << 20;

/// The result of one replay step.
#[derive(Debug)]
pub(crate) struct Replay {
    /// The events, grouped by revision.
    pub batches: Vec<WatchBatch>,
    /// The revision at which the next step starts.
    pub next: u64,
}

impl Keyspace {
    /// Returns the events in `range` starting at revision `from`, up to the limits of one step.
    pub(crate) fn replay(&self, range: &KeyRange, from: u64) -> Result<Replay, StoreError> {
        let until = self.revision();
        let view = View::new(self);
        let compacted = self.compacted_revision();
        if from < compacted {
            return Err(StoreError::Compacted { requested: from, compacted });
        }

        let mut batcher = Batcher { batches: Vec::new(), revision: 0, events: Vec::new() };
        let (mut changes, mut bytes, mut next) = (0, 0, until + 1);
        let mut cursor = view.changes(Position::first(from));
        while let Some((key, value)) = cursor.item() {
            let position = Position::read(key)?;
            if position.revision > until {
                break;
            }

            let full = changes >= MAX_CHANGES_PER_STEP || bytes >= MAX_BYTES_PER_STEP;
            if full && position.number == 0 {
                next = position.revision;
                break;
            }

            let change = super::layout::Change::decode(position.revision, value)?;
            changes += 1;
            if range.contains(&change.kv.key) {
                // Versions before the compacted revision are not returned, even if they have not been reclaimed yet.
                let has_history = position.revision > compacted;
                let prev_kv = if has_history { view.get(&change.kv.key, position.revision - 1)? } else { None };
                bytes += change.kv.value.len() + prev_kv.as_ref().map_or(0, |kv| kv.value.len());
                let kind = if change.deleted { EventKind::Delete } else { EventKind::Put };
                batcher.push(Event { kind, kv: change.kv, prev_kv });
            }
            cursor.next();
        }

        cursor.status().map_err(|error| self.inner.database.map_error(&error))?;
        batcher.flush();
        Ok(Replay { batches: batcher.batches, next: next.max(from) })
    }
}

/// Groups events into one batch per revision.
struct Batcher {
    batches: Vec<WatchBatch>,
    revision: u64,
    events: Vec<Event>,
}

impl Batcher {
    fn push(&mut self, event: Event) {
        if event.kv.mod_revision != self.revision {
            self.flush();
            self.revision = event.kv.mod_revision;
        }
        self.events.push(event);
    }

    fn flush(&mut self) {
        if !self.events.is_empty() {
            let events = std::mem::take(&mut self.events).into();
            self.batches.push(WatchBatch { revision: self.revision, events });
        }
    }
}
