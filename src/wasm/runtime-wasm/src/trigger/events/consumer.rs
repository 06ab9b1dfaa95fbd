//! Passes the messages of one trigger to its handler. A message is acknowledged only once it is handled or parked.

use std::{pin::pin, sync::Arc, time::Duration};

use component_base::Backoff;
use futures::{FutureExt, StreamExt, stream};
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    time::{Instant, timeout},
};
use wasm_capabilities::{
    Host,
    broker::{DeadLetterQueue, Delivery, Failure, Message, Origin},
    handlers::Event,
};

use super::{status::Status, target::Target};
use crate::trigger::invocation::FailureReason;

/// The delays of a message that cannot be parked: between attempts to park it, and between calls of its handler.
const PARK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));
const CALL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// A message that can neither be parked nor left with the broker is dropped after this many attempts to park it.
const PARK_ATTEMPTS_MAX: u32 = 6;
/// A handler that takes longer is reported, because later messages wait for it.
const SLOW_AFTER: Duration = Duration::from_secs(30);

pub(super) struct Consumer {
    pub origin: Origin,
    pub target: Target,
    pub host: Arc<dyn Host>,
    pub status: Arc<Status>,
    pub dead_letters: Arc<DeadLetterQueue>,
}

impl Consumer {
    /// The inbox bounds the messages that are here at once.
    pub async fn dispatch(self: Arc<Self>, mut deliveries: mpsc::UnboundedReceiver<Delivery>) {
        let first_attempts = Semaphore::new(self.dead_letters.policy.concurrency);
        let retries = Semaphore::new(self.dead_letters.policy.concurrency);

        // Each message takes its permit before the next one is received, which keeps their order.
        let admitted = stream::poll_fn(|context| deliveries.poll_recv(context))
            .then(|delivery| first_attempts.acquire().map(|permit| (delivery, permit.ok())));
        admitted.for_each_concurrent(None, |(delivery, permit)| self.deliver(delivery, permit, &retries)).await;
    }

    pub async fn call(&self, message: &Message) -> Result<(), Failure> {
        let mut call = pin!(self.target.call(Event::Message(message)));
        let result = match timeout(SLOW_AFTER, &mut call).await {
            Ok(result) => result,
            Err(_) => {
                let warning = format!("the handler of a message on {:?} has run for {SLOW_AFTER:?}", message.topic);
                self.status.warn("HandlerSlow", warning);
                call.await
            }
        };
        result.map_err(|failure| Failure {
            is_attempt: !matches!(failure.reason, FailureReason::Overloaded | FailureReason::Cancelled)
                && !self.target.callee.invoker.has_failed(),
            is_permanent: failure.returned.as_ref().is_some_and(|error| error.is_permanent),
            error: failure
                .returned
                .map_or_else(|| failure.reason.label().to_owned(), |error| Failure::truncate(error.to_string())),
        })
    }

    async fn deliver(&self, delivery: Delivery, permit: Option<SemaphorePermit<'_>>, retries: &Semaphore) {
        if !delivery.is_assigned().await {
            return;
        }
        let result = self.call(&delivery.message).await;
        drop(permit);

        // Boxed, because most messages never need it.
        if let Err(failure) = result
            && !Box::pin(self.park(&delivery, failure, retries)).await
        {
            return;
        }
        delivery.acknowledge();
    }

    /// Parks a failed message, and retries its handler for as long as that is impossible. Returns whether it is now safe.
    async fn park(&self, delivery: &Delivery, failure: Failure, retries: &Semaphore) -> bool {
        let invoker = &self.target.callee.invoker;
        let topic = &delivery.message.topic;
        let mut failed = self.dead_letters.first_failure(&self.origin, &delivery.message, failure);
        let mut had_outage = self.dead_letters.is_in_outage();
        let mut park_backoff = PARK_BACKOFF;
        let mut call_backoff = CALL_BACKOFF;
        let mut next_call = Instant::now();

        // The next start of a container that has failed receives the message from the broker.
        while !(invoker.has_failed() && delivery.is_with_broker()) {
            // An outage of the store probably failed the handler too, so the letter gets all of its attempts after it.
            let attempts = failed.attempts;
            failed.attempts = if had_outage { 0 } else { attempts };
            let Err(error) = self.dead_letters.park(&failed).await else {
                let warning = format!("parked a message on {topic:?} as a dead letter: {}", failed.failure.error);
                self.status.warn("MessageParked", warning);
                return true;
            };
            failed.attempts = attempts;
            had_outage |= error.is_outage();

            let is_last = invoker.drain.is_cancelled() || park_backoff.failures() >= PARK_ATTEMPTS_MAX;
            if is_last && !delivery.is_with_broker() {
                let warning = format!("dropped a message on {topic:?}: failed to add it to the dead letters: {error}");
                self.status.warn("MessageDropped", warning);
                return false;
            }
            self.status
                .warn("MessageNotParked", format!("failed to add a message on {topic:?} to the dead letters: {error}"));
            delivery.defer();
            tokio::select! {
                biased;
                () = delivery.revoked() => return false,
                () = invoker.drain.cancelled(), if delivery.is_with_broker() => return false,
                () = park_backoff.wait() => {}
            }

            // A call can block for long, and a message that waited for its turn could not be parked meanwhile.
            if Instant::now() >= next_call
                && !self.dead_letters.policy.stops_after(&failed.failure, failed.attempts)
                && let Ok(_permit) = retries.try_acquire()
            {
                let Err(failure) = self.call(&delivery.message).await else { return true };
                failed.attempts += u32::from(failure.is_attempt);
                failed.failure = failure;
                next_call = Instant::now() + call_backoff.next_delay();
            }
        }
        false
    }
}
