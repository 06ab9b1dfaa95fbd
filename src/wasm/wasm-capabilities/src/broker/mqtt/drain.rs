//! Ends the subscriptions of a session without losing its queue.
//!
//! MQTT gives no sign that a queue is empty. A broker may pace its messages, answer a ping before it has sent them, and drop them on
//! `UNSUBSCRIBE` (MQTT 3.1.1 and 5, 3.10.4). So the subscriptions stay until the messages have slowed to a trickle, which is taken
//! for live traffic, and the session stays until the broker has been silent for long.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::connection::{Connection, Ending};

/// The longest gap within a backlog.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The longest average interval between the messages of a backlog. AWS IoT Core sends ten per second.
const INTERVAL_MAX: Duration = Duration::from_millis(400);
/// The limit on all waits for the broker, since a busy topic looks like an endless backlog. The handlers' time does not count.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The silence after which a session without subscriptions counts as empty.
const SILENCE: Duration = Duration::from_secs(30);

impl Connection<'_> {
    /// Handles the queue of a resumed session, and ends its subscriptions to `filters`.
    pub async fn drain(&self, filters: &[String]) -> Ending {
        if !self.drain_and_unsubscribe(filters).await {
            return Ending::Kept;
        }
        self.handle_until_silent(SILENCE).await
    }

    /// Like [`Self::drain`], without waiting for the broker, for a session whose queue no other replica needs.
    pub async fn discard(&self, filters: &[String]) -> Ending {
        self.unsubscribe(filters).await;
        self.handle_until_silent(Duration::ZERO).await
    }

    /// Handles the queue, and then unsubscribes. Returns `false`, and stays subscribed, if a message can be neither handled nor
    /// parked: the broker may be holding back others behind it.
    pub async fn drain_and_unsubscribe(&self, filters: &[String]) -> bool {
        let has_caught_up = self.catch_up().await;
        // While messages keep arriving, some are always unfinished, and the broker is holding nothing back.
        if has_caught_up && self.ledger.has_leftovers() {
            return false;
        }

        self.unsubscribe(filters).await;
        if !has_caught_up {
            let message = format!(
                "ended an earlier subscription to {filters:?} while it was busy; the broker may have dropped its queue"
            );
            self.inboxes[0].observer.warn("SessionDrainIncomplete", message);
        }
        true
    }

    /// Waits until messages arrive too slowly to be a backlog. Returns `false` after [`WAIT_MAX`].
    async fn catch_up(&self) -> bool {
        // A leaky bucket, which waiting empties and each message fills.
        let mut credit = PAUSE_MAX;
        let mut waited = Duration::ZERO;
        while waited < WAIT_MAX {
            let before = self.received();
            self.ledger.settled().await;
            let settled_at = Instant::now();

            // On a slow link, the broker gets the last acknowledgement late. That is no pause.
            self.round_trip().await;
            let idle_since = Instant::now();
            if timeout(credit, self.receives_more_than(before)).await.is_err() {
                return true;
            }

            let messages = u32::try_from(self.received() - before).unwrap_or(u32::MAX);
            credit = (credit.saturating_sub(idle_since.elapsed()) + INTERVAL_MAX * messages).min(PAUSE_MAX);
            waited += settled_at.elapsed();
        }
        false
    }

    /// Waits until nothing has arrived for `silence` after the broker has read the last acknowledgement.
    async fn handle_until_silent(&self, silence: Duration) -> Ending {
        loop {
            let before = self.received();
            self.ledger.settled().await;
            self.round_trip().await;
            if timeout(silence, self.receives_more_than(before)).await.is_err() && self.ledger.is_settled() {
                return if self.ledger.has_leftovers() { Ending::Kept } else { Ending::Emptied };
            }
        }
    }
}
