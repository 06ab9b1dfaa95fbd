//! Keeps one subscription connected, and reports its state.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use component_base::Backoff;
use net_utils::inherited::is_handed_over;
use tokio::{task::JoinSet, time::Instant};
use wasm_capabilities::broker::{Inbox, Observer, Subscription};

use super::{
    consumer::Consumer,
    status::{Connection, Status},
};
use crate::trigger::invocation::Invoker;

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// A connection that lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(15);

pub(super) struct Subscriber {
    subscription: Subscription,
    /// One for each of the subscription's triggers.
    consumers: Vec<Arc<Consumer>>,
    invoker: Arc<Invoker>,
    status: Arc<Status>,
    connection: Connection,
    was_subscribed: AtomicBool,
}

impl Subscriber {
    pub fn new(
        subscription: Subscription,
        consumers: Vec<Arc<Consumer>>,
        invoker: Arc<Invoker>,
        status: Arc<Status>,
    ) -> Self {
        let connection = status.add_connection();
        Self { subscription, consumers, invoker, status, connection, was_subscribed: AtomicBool::new(false) }
    }

    /// The connection has its own task, so that a busy guest delays no ping.
    pub fn spawn(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        let mut inboxes = Vec::new();
        for consumer in &self.consumers {
            let (inbox, deliveries) = Inbox::new(consumer.host.clone(), self.clone(), self.invoker.drain.clone());
            inboxes.push(inbox);
            tasks.spawn(consumer.clone().dispatch(deliveries));
        }
        tasks.spawn(self.clone().stay_connected(inboxes));
    }

    async fn stay_connected(self: Arc<Self>, inboxes: Vec<Inbox>) {
        // A container that has failed, or was never subscribed, has nothing to finish.
        let aborted = async {
            self.invoker.drain.cancelled().await;
            if !self.invoker.has_failed() && self.was_subscribed.load(Ordering::Relaxed) {
                self.invoker.kill.cancelled().await;
            }
        };
        tokio::select! {
            biased;
            () = aborted => {}
            () = self.reconnect(&inboxes) => {}
        }
        self.subscription.release(self.has_successor()).await;
    }

    async fn reconnect(&self, inboxes: &[Inbox]) {
        let drain = &self.invoker.drain;
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            let started_at = Instant::now();
            let Err(error) = self.subscription.run(inboxes).await else { return };
            // The next runtime has connected with the same client ID.
            if is_handed_over() || drain.is_cancelled() {
                return drain.cancelled().await;
            }

            let message = format!("failed to subscribe to {}: {error}", self.subscription);
            self.status.disconnected(self.connection, message, error.is_rejection());
            if started_at.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }
            if drain.run_until_cancelled(backoff.wait()).await.is_none() {
                return;
            }
        }
    }
}

impl Observer for Subscriber {
    fn subscribed_with(&self, limits: Option<String>) {
        self.was_subscribed.store(true, Ordering::Relaxed);
        let limits =
            limits.map(|limits| format!("the broker limits the subscription to {}: {limits}", self.subscription));
        self.status.connected(self.connection, format!("Subscribed to {}", self.subscription), limits);
    }

    fn standing_by(&self) {
        let message = format!("Standing by for {}, to which another replica is subscribed", self.subscription);
        self.status.connected(self.connection, message, None);
    }

    fn warn(&self, reason: &'static str, message: String) {
        self.status.warn(reason, message);
    }

    fn has_successor(&self) -> bool {
        is_handed_over() || self.invoker.has_failed()
    }
}
