//! Empties the other sessions of a shared subscription while the store is unavailable.
//!
//! The broker keeps giving a dead replica's session its share, as when a two-host site has lost its only voter. No lease tells which
//! replicas are alive then, so one replica connects with the client ID of each other session. A live holder reconnects, which ends
//! that attempt. It then knows that the sessions are covered, and makes no attempt of its own for a while.

use std::{convert::Infallible, future::pending, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::recovery::{Drained, Recovery};
use crate::{
    broker::{sessions::OUTAGE_DELAY, slots::Session},
    keyvalue::Lease,
};

/// The additional delay for each slot, so that only the lowest live replica starts.
const SLOT_DELAY: Duration = Duration::from_secs(1);
/// The time between two attempts on a session that may have a holder.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// Higher sessions wait for the store, so that an outage does not interrupt every replica of a large workload.
const SLOTS: u16 = 8;

impl Recovery<'_> {
    /// Runs during one connection.
    pub async fn cover_outages(&self) -> Infallible {
        let is_shared = self.sessions.group_store.is_some() && self.sessions.ids.fixed.is_none();
        let Some(own) = self.own.filter(|own| is_shared && own.slot < SLOTS) else { pending::<!>().await };

        let mut unanswered_since = self.sessions.leases.watch.unanswered_since();
        loop {
            let since = *unanswered_since.borrow_and_update();
            let cover = async {
                let Some(since) = since else { return pending().await };
                let after_outage = since + OUTAGE_DELAY;
                let after_eviction = self.sessions.evicted_offline_at.lock().map(|time| time + RETRY_INTERVAL);
                sleep_until(after_eviction.map_or(after_outage, |time| time.max(after_outage))).await;
                sleep(SLOT_DELAY * own.slot.into()).await;

                join_all((0..SLOTS).filter(|slot| *slot != own.slot).map(|slot| self.cover(slot))).await;
                pending().await
            };

            // Once the store responds, the leases decide again.
            tokio::select! {
                never = cover => return never,
                _ = unanswered_since.changed() => {}
            }
        }
    }

    async fn cover(&self, slot: u16) {
        let sessions = self.sessions;
        let Some(client_id) = sessions.ids.of_slot(slot) else { return };
        let lease = Lease::absent(&sessions.store, &client_id, Session { slot, ..sessions.template.clone() });
        loop {
            let started_at = Instant::now();
            match self.empty(&lease).await {
                // Without the store, a replica creates no session but the first.
                Ok(Drained::Deleted) if slot > 0 => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, slot, "failed to drain an MQTT session without the store"),
            }
            sleep_until(started_at + RETRY_INTERVAL).await;
        }
    }
}
