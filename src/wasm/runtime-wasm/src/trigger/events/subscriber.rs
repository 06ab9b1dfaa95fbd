//! Keeps one subscription connected, and passes its messages to a handler.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use component_base::Backoff;
use futures::{FutureExt, StreamExt, stream};
use net_utils::inherited::is_handed_over;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    task::JoinSet,
    time::{Instant, sleep},
};
use wasm_capabilities::{
    Host,
    broker::{Delivery, Inbox, MESSAGE_BYTES_MAX, Observer, Subscription},
    handlers::Event,
};

use super::{
    shared_session::SharedSession,
    status::{Connection, Status},
    target::Target,
};
use crate::trigger::invocation::FailureReason;

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// A connection that lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(15);
/// How long a stopping subscriber tries to reach the broker that has its remaining messages.
const RECONNECT_TO_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

pub(super) struct Subscriber {
    pub subscription: Subscription,
    pub shared_session: Option<SharedSession>,
    pub target: Target,
    pub host: Arc<dyn Host>,
    pub status: Arc<Status>,
    pub connection: Connection,
    /// With 1, messages are handled in order, apart from retries.
    pub concurrency: u16,
    pub attempts: u16,
    pub was_subscribed: AtomicBool,
}

impl Subscriber {
    /// The connection has its own task, so that a busy guest delays no ping.
    pub fn spawn(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        let (inbox, deliveries) = Inbox::new(self.host.clone(), self.clone(), self.target.callee.invoker.drain.clone());
        tasks.spawn(self.clone().stay_connected(inbox));
        tasks.spawn(self.clone().dispatch(deliveries));
    }

    async fn stay_connected(self: Arc<Self>, inbox: Inbox) {
        let invoker = &self.target.callee.invoker;
        // Unsubscribing would discard the messages that a container which fails or is killed has not handled.
        let aborted = async {
            invoker.drain.cancelled().await;
            if !invoker.has_failed() && self.was_subscribed.load(Ordering::Relaxed) {
                invoker.kill.cancelled().await;
            }
        };
        let is_finished = tokio::select! {
            biased;
            () = aborted => false,
            is_finished = self.reconnect(&inbox) => is_finished,
            never = self.maintain_sessions(&inbox) => match never {},
        };

        if let Some(session) = self.shared_session.as_ref().filter(|_| is_finished && !self.has_successor()) {
            session.leases.release(session.id).await;
        }
    }

    /// Returns whether the subscription has stopped gracefully.
    async fn reconnect(&self, inbox: &Inbox) -> bool {
        let drain = &self.target.callee.invoker.drain;
        let mut backoff = RECONNECT_BACKOFF;
        let mut deadline = None;
        loop {
            let started_at = Instant::now();
            let Err(error) = self.subscription.run(inbox).await else { return true };
            // The next runtime has connected with the same client ID.
            if is_handed_over() {
                drain.cancelled().await;
                return false;
            }

            self.status.disconnected(self.connection, format!("failed to subscribe to {}: {error}", self.subscription));
            if started_at.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }
            if !drain.is_cancelled() {
                drain.run_until_cancelled(backoff.wait()).await;
            } else if Instant::now() < *deadline.get_or_insert(Instant::now() + RECONNECT_TO_DRAIN_TIMEOUT) {
                backoff.wait().await;
            } else {
                return false;
            }
        }
    }

    /// The inbox bounds the messages that are here at once.
    async fn dispatch(self: Arc<Self>, mut deliveries: mpsc::UnboundedReceiver<Delivery>) {
        let first_attempts = Semaphore::new(self.concurrency.into());
        let retries = Semaphore::new(self.concurrency.into());

        // Each message takes its permit before the next one is received, which keeps their order.
        let admitted = stream::poll_fn(|context| deliveries.poll_recv(context))
            .then(|delivery| first_attempts.acquire().map(|permit| (delivery, permit.ok())));
        admitted.for_each_concurrent(None, |(delivery, permit)| self.deliver(delivery, permit, &retries)).await;
    }

    /// Retries have their own permits, so that a failing message does not hold up new ones.
    async fn deliver<'a>(&self, delivery: Delivery, mut permit: Option<SemaphorePermit<'a>>, retries: &'a Semaphore) {
        let invoker = &self.target.callee.invoker;
        let mut failures = 0;
        while let Err(failure) = self.target.call(Event::Message(&delivery.message)).await {
            // Without an acknowledgement, the container's next start receives the message.
            if failure.reason == FailureReason::Cancelled || invoker.has_failed() {
                return;
            }

            failures += u16::from(failure.reason != FailureReason::Overloaded);
            if failure.is_permanent || failures == self.attempts {
                let topic = &delivery.message.topic;
                self.status
                    .warn("MessageDropped", format!("dropped a message on {topic:?} after {failures} failed attempts"));
                break;
            }

            drop(permit);
            sleep(RETRY_BACKOFF.delay_after(failures.max(1).into())).await;
            permit = retries.acquire().await.ok();
        }
        delivery.acknowledge();
    }
}

impl Observer for Subscriber {
    fn subscribed(&self) {
        self.was_subscribed.store(true, Ordering::Relaxed);
        self.status.connected(self.connection, format!("Subscribed to {}", self.subscription));
    }

    fn oversized(&self, topic: &str, bytes: usize) {
        let message =
            format!("dropped a message of {bytes} bytes on {topic:?}; the limit is {MESSAGE_BYTES_MAX} bytes");
        self.status.warn("MessageTooLarge", message);
    }

    fn has_successor(&self) -> bool {
        is_handed_over() || self.target.callee.invoker.has_failed()
    }
}
