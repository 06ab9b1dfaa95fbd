//! Broadcasts container events to `GetContainerEvents` subscribers.
//!
//! A queued event is a small snapshot, and becomes a message only when it is sent. A subscriber that lags by more than
//! [`QUEUED_MAX`] gets a data-loss error after the queued events, and must relist.

use std::{pin::Pin, sync::Arc};

use cri::v1::ContainerEventResponse;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// A Pod's start produces four events. The queue takes memory only for those that it holds.
const QUEUED_MAX: usize = 65_536;

/// The response stream of `GetContainerEvents`.
pub type EventStream = Pin<Box<dyn Stream<Item = Result<ContainerEventResponse, Status>> + Send>>;

type Render = Arc<dyn Fn() -> ContainerEventResponse + Send + Sync>;

/// The event broadcaster.
#[derive(Default)]
pub struct Events(Mutex<Vec<mpsc::Sender<Render>>>);

impl Events {
    /// Publishes an event. `snapshot` is called only if there are subscribers, and in the order of delivery.
    pub fn publish<R>(&self, snapshot: impl FnOnce() -> R)
    where
        R: Fn() -> ContainerEventResponse + Send + Sync + 'static,
    {
        let mut subscribers = self.0.lock();
        if !subscribers.is_empty() {
            let event: Render = Arc::new(snapshot());
            subscribers.retain(|subscriber| subscriber.try_send(event.clone()).is_ok());
        }
    }

    /// Returns a stream of future events that ends when `stop` is cancelled.
    pub fn subscribe(&self, stop: CancellationToken) -> EventStream {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let mut subscribers = self.0.lock();
        subscribers.retain(|subscriber| !subscriber.is_closed());
        subscribers.push(sender);

        let lagged = Status::data_loss("container events were missed; list containers and subscribe again");
        let events = ReceiverStream::new(receiver).map(|render| Ok(render())).chain(stream::iter([Err(lagged)]));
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
        for number in 0..=QUEUED_MAX {
            events.publish(|| move || event(number));
            assert_eq!(quick.next().await.expect("a stream").expect("an event"), event(number));
        }

        for number in 0..QUEUED_MAX {
            assert_eq!(slow.next().await.expect("a stream").expect("an event"), event(number));
        }
        let status = slow.next().await.expect("a stream").expect_err("it lags");
        assert_eq!(status.code(), tonic::Code::DataLoss);

        stop.cancel();
        assert!(quick.next().await.is_none());
    }
}
