//! Reads a log through a transport, and detects gaps.

use std::time::Duration;

use component_base::Backoff;
use tokio::time::{Instant, timeout};

use crate::{App, Call, Cursor, Entry, FOLLOW_TIMEOUT, Follow, Message, Page, RETENTION, Reply, Transport};

pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// A longer outage counts as a gap before it has ended, because it may never end.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of one long poll.
#[derive(Debug)]
pub struct Update {
    /// Whether a message may have been missed since the last update.
    pub has_gap: bool,
    /// The next messages, or `None` if the log is unreachable.
    pub messages: Option<Vec<Message>>,
    /// Whether the caller may not read the log.
    pub(crate) is_forbidden: bool,
}

/// Receives every message that is published after its creation, and those that the log still had then.
pub struct Follower {
    transport: Transport,
    app: App,
    position: Position,
    outage: Option<Outage>,
    backoff: Backoff,
}

#[derive(Clone, Copy)]
enum Position {
    /// No page has arrived yet, and all messages since this time are due.
    Since(Instant),
    At(Cursor),
}

struct Outage {
    started_at: Instant,
    is_reported: bool,
}

impl Follower {
    /// Creates a follower. It sends nothing until [`Self::next`].
    pub fn new(transport: Transport, app: App) -> Self {
        Self { transport, app, position: Position::Since(Instant::now()), outage: None, backoff: BACKOFF }
    }

    /// Drops the cursor, so that the next poll returns as soon as the log is reachable.
    pub(crate) fn restart(&mut self) {
        self.position = Position::Since(Instant::now());
    }

    /// Runs one long poll, after a backoff if the last one failed. This is cancel safe.
    pub async fn next(&mut self) -> Update {
        if self.outage.is_some() {
            self.backoff.wait().await;
        }

        let cursor = match self.position {
            Position::Since(_) => None,
            Position::At(cursor) => Some(cursor),
        };
        let polling = (self.transport)(self.app.request(Call::Follow(Follow { cursor })));
        let (has_gap, messages) = match timeout(FOLLOW_TIMEOUT + OUTAGE_TIMEOUT, polling).await {
            Ok(Reply::Page(Page { next, entries })) => {
                // Only a prompt first page is certain to have the first messages.
                let is_late = matches!(self.position, Position::Since(start) if start.elapsed() > RETENTION / 2);
                self.position = Position::At(next);
                (is_late, received(entries))
            }
            Ok(Reply::Gap(())) => {
                self.restart();
                (true, Vec::new())
            }
            failure => {
                let is_forbidden = matches!(failure, Ok(Reply::Forbidden(_)));
                return Update { has_gap: self.record_failure(), messages: None, is_forbidden };
            }
        };

        self.outage = None;
        self.backoff.reset();
        Update { has_gap, messages: Some(messages), is_forbidden: false }
    }

    /// Returns `true` once for each outage that exceeds [`OUTAGE_TIMEOUT`].
    fn record_failure(&mut self) -> bool {
        let outage = self.outage.get_or_insert(Outage { started_at: Instant::now(), is_reported: false });
        outage.started_at.elapsed() >= OUTAGE_TIMEOUT && !std::mem::replace(&mut outage.is_reported, true)
    }
}

fn received(entries: Vec<Entry>) -> Vec<Message> {
    let now = Instant::now();
    let message = |Entry { id, age_micros, body }| {
        let published_at = now.checked_sub(Duration::from_micros(u64::from(age_micros))).unwrap_or(now);
        Message { id, published_at, body }
    };
    entries.into_iter().map(message).collect()
}
