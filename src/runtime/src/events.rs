//! Broadcasts container events to `GetContainerEvents` subscribers.
//!
//! The buffer is bounded. A subscriber that lags by more than [`EVENTS_MAX`] gets a data-loss error and must relist.

use std::pin::Pin;

use cri::v1::ContainerEventResponse;
use futures::{Stream, StreamExt};
use tokio::sync::broadcast;
use tokio_stream::wrappers::{BroadcastStream, errors::BroadcastStreamRecvError};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// A thousand Pods starting at once produce about three thousand events.
const EVENTS_MAX: usize = 8192;

/// The response stream of `GetContainerEvents`.
pub type EventStream = Pin<Box<dyn Stream<Item = Result<ContainerEventResponse, Status>> + Send>>;

/// The event broadcaster.
#[derive(Debug)]
pub struct Events(broadcast::Sender<ContainerEventResponse>);

impl Default for Events {
    fn default() -> Self {
        Self(broadcast::Sender::new(EVENTS_MAX))
    }
}

impl Events {
    /// Publishes an event. `event` is called only if there are subscribers.
    pub fn publish(&self, event: impl FnOnce() -> ContainerEventResponse) {
        if self.0.receiver_count() > 0 {
            // The last subscriber may have disconnected meanwhile.
            let _ = self.0.send(event());
        }
    }

    /// Returns a stream of future events that ends when `stop` is cancelled.
    pub fn subscribe(&self, stop: CancellationToken) -> EventStream {
        let events = BroadcastStream::new(self.0.subscribe()).map(|event| {
            event.map_err(|BroadcastStreamRecvError::Lagged(missed)| {
                Status::data_loss(format!("{missed} container events were missed; list containers and subscribe again"))
            })
        });
        Box::pin(events.take_until(stop.cancelled_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(number: usize) -> ContainerEventResponse {
        ContainerEventResponse { container_id: number.to_string(), ..ContainerEventResponse::default() }
    }

    #[tokio::test]
    async fn events_are_ordered_and_lagging_subscriber_gets_error() {
        let (events, stop) = (Events::default(), CancellationToken::new());
        let mut quick = events.subscribe(stop.clone());
        let mut slow = events.subscribe(stop.clone());
        for number in 0..=EVENTS_MAX {
            events.publish(|| event(number));
            let seen = quick.next().await.expect("a stream").expect("no timeout");
            assert_eq!(seen.container_id, number.to_string());
        }

        let status = slow.next().await.expect("a stream").expect_err("it lags");
        assert!(
            status.code() == tonic::Code::DataLoss && status.message().starts_with("1 container events"),
            "{status}"
        );
        stop.cancel();
        assert!(quick.next().await.is_none());
    }
}
