//! Passes the letters that are due to their handlers.

use std::time::Duration;

use component_base::Backoff;
use futures::{StreamExt, stream};
use guest_data_client::{
    dead_letters::{Letter, LetterKey},
    keyvalue::Error,
};
use telemetry::SpanContext;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{DeadLetterQueue, FIRST_DELAY, Failure, Handlers, Origin, Schedule};
use crate::broker::Message;

const BACKOFF: Backoff = Backoff::new(FIRST_DELAY, Duration::from_secs(300));
/// The letters of one round. New ones come first in each, so they wait for no more than this many old ones.
const ROUND_LETTERS: usize = 256;
/// Letters whose reads and removals overlap, and so are batched.
const PIPELINE_LETTERS: usize = 64;
/// Each round scans the index, so letters that are due within this time share one.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

enum Outcome {
    Removed,
    Failed,
    Stopped,
    /// The handler was not called, or its failure was not recorded.
    Postponed,
}

impl DeadLetterQueue {
    pub(super) async fn retry_until(&self, handlers: &dyn Handlers, stop: &CancellationToken) {
        let permits = Semaphore::new(self.policy.concurrency);
        while let Some((generation, keys)) = stop.run_until_cancelled(self.next_round()).await {
            let retry = |key: LetterKey| {
                let permits = &permits;
                async move {
                    // Boxed, because every idle container holds the future of this function.
                    let outcome = Box::pin(self.retry(&key, handlers, permits, stop)).await;
                    self.reschedule(&key, generation, outcome.unwrap_or(Outcome::Postponed));
                }
            };
            stream::iter(keys).for_each_concurrent(PIPELINE_LETTERS.max(self.policy.concurrency), retry).await;
        }
    }

    /// Waits for letters that are due, and returns them with the generation of their schedules.
    async fn next_round(&self) -> (u64, Vec<LetterKey>) {
        loop {
            let now = Instant::now();
            let next = {
                let index = self.index.lock();
                let scheduled = index.letters.iter().filter(|_| index.has_lease);
                let scheduled = scheduled.filter_map(|(key, schedule)| Some((schedule.due?, schedule.failures, key)));
                let mut due: Vec<_> = scheduled.clone().filter(|(due, ..)| *due <= now).collect();
                if !due.is_empty() {
                    // The sort is stable, so letters with as many failures stay in order of age.
                    due.sort_by_key(|(_, failures, _)| *failures);
                    return (index.generation, due.into_iter().take(ROUND_LETTERS).map(|it| it.2.clone()).collect());
                }
                scheduled.map(|(due, ..)| due).min()
            };

            match next {
                Some(next) => {
                    let _ = timeout_at(next.max(now + ROUND_INTERVAL), self.refreshed.notified()).await;
                }
                None => self.refreshed.notified().await,
            }
        }
    }

    async fn retry(
        &self,
        key: &LetterKey,
        handlers: &dyn Handlers,
        permits: &Semaphore,
        stop: &CancellationToken,
    ) -> Result<Outcome, Error> {
        let Some(letter) = stop.run_until_cancelled(self.store.get(key)).await else { return Ok(Outcome::Postponed) };
        let Some(letter) = letter? else { return Ok(Outcome::Removed) };
        let Some(index) = find_origin(&handlers.origins(), &letter).filter(|_| !letter.is_stopped) else {
            return Ok(Outcome::Stopped);
        };

        let permit = permits.acquire().await;
        let may_call = !stop.is_cancelled() && self.index.lock().has_lease;
        let Some(memory) = self.host.reserve(letter.payload_bytes as usize).ok().filter(|_| may_call) else {
            return Ok(Outcome::Postponed);
        };
        // Chunks are missing only if the message was never acknowledged, or the letter is being removed.
        if let Some(payload) = self.store.payload(key, &letter).await? {
            let parent = letter.traceparent.as_deref().and_then(SpanContext::parse);
            let message = Message { topic: letter.topic, payload, reply_to: letter.reply_to, parent };
            if let Err(failure) = handlers.call(index, &message).await {
                drop((permit, memory, message));
                return self.record(key, &failure, letter.attempts).await;
            }
        }
        drop((permit, memory));

        self.store.remove(key).await?;
        self.unreserve(key.bytes);
        Ok(Outcome::Removed)
    }

    /// Stores a failure if it brings the letter closer to being stopped.
    async fn record(&self, key: &LetterKey, failure: &Failure, attempts: u32) -> Result<Outcome, Error> {
        if !failure.is_attempt || !failure.is_permanent && self.policy.attempts.is_none() {
            return Ok(Outcome::Failed);
        }
        // The outage is the likely cause of the failure.
        if self.is_in_outage() {
            return Ok(Outcome::Postponed);
        }

        let attempts = attempts.saturating_add(1);
        let is_stopped = self.policy.stops_after(failure, attempts);
        let update = |letter: &mut Letter| {
            letter.attempts = attempts;
            letter.is_stopped = is_stopped;
            letter.error.clone_from(&failure.error);
        };
        match self.store.update(key, update).await {
            Ok(()) if !is_stopped => Ok(Outcome::Failed),
            // A store that rejects the count could not enforce the limit.
            Ok(()) | Err(Error::Failed(_)) => Ok(Outcome::Stopped),
            Err(error) => Err(error),
        }
    }

    fn reschedule(&self, key: &LetterKey, generation: u64, outcome: Outcome) {
        let mut index = self.index.lock();
        let is_current = index.generation == generation;
        let Some(Schedule { failures, due }) = index.letters.get_mut(key) else { return };
        match outcome {
            Outcome::Removed => {
                index.letters.remove(key);
            }
            // The user has requested another retry in the meantime.
            _ if !is_current => {}
            Outcome::Stopped => *due = None,
            Outcome::Postponed => *due = Some(Instant::now() + BACKOFF.delay_after(*failures)),
            Outcome::Failed => {
                *failures = failures.saturating_add(1);
                *due = Some(Instant::now() + BACKOFF.delay_after(*failures));
            }
        }
    }
}

/// Returns the trigger for `letter`. Since it was parked, the trigger may have got another filter, or its component another ID.
fn find_origin(origins: &[&Origin], letter: &Letter) -> Option<usize> {
    let likeness = |origin: &Origin| (origin.component == letter.component, origin.filter == letter.filter);
    let candidates = origins.iter().enumerate().filter(|(_, origin)| origin.trigger == letter.trigger);
    let (index, origin) = candidates.max_by_key(|(_, origin)| likeness(origin))?;
    (likeness(origin) != (false, false)).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letter_follows_a_changed_trigger_but_reaches_no_unrelated_handler() {
        let origins = [("mqtt", "a", "one"), ("mqtt", "b", "two"), ("nats", "c", "one")]
            .map(|(trigger, filter, component)| Origin { trigger, filter: filter.into(), component: component.into() });
        let find = |filter: &str, component: &str| {
            let letter = Letter {
                trigger: "mqtt".into(),
                filter: filter.into(),
                component: component.into(),
                ..Letter::default()
            };
            find_origin(&origins.each_ref(), &letter)
        };

        assert_eq!(find("b", "two"), Some(1));
        assert_eq!(find("b", "one"), Some(0));
        assert_eq!(find("b", "renamed"), Some(1));
        assert_eq!(find("c", "removed"), None);
    }
}
