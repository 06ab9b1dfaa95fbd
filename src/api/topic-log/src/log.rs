//! The recent messages of one app.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, futures::OwnedNotified},
    time::Instant,
};

use crate::{BODY_BYTES_MAX, Cursor, Entry, FOLLOW_TIMEOUT, Message, Page, RETENTION};

/// The memory of a message besides its body. It also limits the rate of small messages.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// A log without a long poll for this long has no follower.
const IDLE_AFTER: Duration = FOLLOW_TIMEOUT.saturating_add(Duration::from_secs(20));

/// Returns the bytes that a message with `body` counts as.
pub(crate) fn cost(body: &[u8]) -> usize {
    body.len() + MESSAGE_OVERHEAD_BYTES
}

pub(crate) struct Log {
    /// The position of the first message.
    start: Cursor,
    messages: VecDeque<Message>,
    bytes: usize,
    changed: Arc<Notify>,
    followed_at: Option<Instant>,
}

impl Log {
    pub fn new(epoch: u64) -> Self {
        let start = Cursor { epoch, offset: 0 };
        Self { start, messages: VecDeque::new(), bytes: 0, changed: Arc::default(), followed_at: None }
    }

    /// The [`cost`] of all messages.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn contains(&self, id: u64) -> bool {
        self.messages.iter().any(|message| message.id == id)
    }

    pub fn append(&mut self, message: Message) {
        self.bytes += cost(&message.body);
        self.messages.push_back(message);
        self.changed.notify_waiters();
    }

    /// Drops the messages that are older than [`RETENTION`].
    pub fn expire(&mut self) {
        while let Some(message) = self.messages.pop_front_if(|message| message.published_at.elapsed() > RETENTION) {
            self.bytes -= cost(&message.body);
            self.start.offset += 1;
        }
    }

    /// Drops all messages, and makes all cursors invalid.
    pub fn invalidate(&mut self, epoch: u64) {
        self.changed.notify_waiters();
        *self = Self { followed_at: self.followed_at, ..Self::new(epoch) };
    }

    /// Returns the messages from `cursor` on that fit into a response, or `None` if some have been dropped.
    pub fn read(&self, cursor: Option<Cursor>) -> Option<Page> {
        let mut next = Some(cursor.unwrap_or(self.start)).filter(|cursor| cursor.epoch == self.start.epoch)?;
        let index = usize::try_from(next.offset.checked_sub(self.start.offset)?).ok()?;
        if index > self.messages.len() {
            return None;
        }

        let mut entries = Vec::new();
        let mut bytes = 0;
        for Message { id, published_at, body } in self.messages.range(index..) {
            bytes += cost(body);
            if bytes > BODY_BYTES_MAX && !entries.is_empty() {
                break;
            }
            let age_micros = published_at.elapsed().as_micros().try_into().unwrap_or(u32::MAX);
            entries.push(Entry { id: *id, age_micros, body: body.clone() });
            next.offset += 1;
        }
        Some(Page { next, entries })
    }

    /// Resolves at the next message or invalidation.
    pub fn changed(&self) -> OwnedNotified {
        self.changed.clone().notified_owned()
    }

    pub fn mark_followed(&mut self) {
        self.followed_at = Some(Instant::now());
    }

    pub fn is_followed(&self) -> bool {
        self.followed_at.is_some_and(|time| time.elapsed() < IDLE_AFTER)
    }
}
