//! Lets a guest publish through the connection of a trigger that has the same client ID. A second connection would evict that one, and
//! discard its session.

use std::{
    future::pending,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{Options, PUBLISH_TIMEOUT, connection::Connection};
use crate::{
    broker::{BrokerError, Message},
    database::Registry,
};

/// By the container's scratch directory, the broker's host and the client ID.
static UPLINKS: Registry<(PathBuf, String, String), Uplink> = Registry::new();

#[derive(Default)]
pub(crate) struct Uplink {
    trigger: OnceLock<Options>,
    /// The queue of the latest connection, which is closed once that has ended.
    publications: Mutex<Option<mpsc::Sender<Publication>>>,
}

struct Publication {
    message: Message,
    qos: u8,
    result: oneshot::Sender<Result<(), BrokerError>>,
}

impl Uplink {
    /// Records a trigger's client ID, if it is fixed, until the result is dropped.
    pub(super) fn register(scratch_dir: &Path, options: &Options) -> Option<Arc<Self>> {
        let uplink = Self::entry(scratch_dir, options)?;
        uplink.trigger.get_or_init(|| options.clone());
        Some(uplink)
    }

    /// Returns the uplink of the container's trigger that has the client ID of `options`.
    pub fn find(scratch_dir: &Path, options: &Options) -> Option<Arc<Self>> {
        Self::entry(scratch_dir, options).filter(|uplink| uplink.trigger.get().is_some())
    }

    fn entry(scratch_dir: &Path, options: &Options) -> Option<Arc<Self>> {
        let client_id = options.fixed_id()?.to_owned();
        Some(UPLINKS.get((scratch_dir.to_owned(), options.url.host.clone(), client_id)))
    }

    /// Whether the trigger is connected, in the way that a publisher with `options` would be.
    pub fn accepts(&self, options: &Options) -> bool {
        self.queue(options).is_some()
    }

    /// Returns `None` unless the uplink [accepts](Self::accepts) `options`.
    pub async fn publish(&self, options: &Options, message: &Message, qos: u8) -> Option<Result<(), BrokerError>> {
        let queue = self.queue(options)?;
        let slot = queue.reserve().await.ok()?;
        let (result, received) = oneshot::channel();
        slot.send(Publication { message: message.clone(), qos, result });
        Some(received.await.unwrap_or(Err(BrokerError::Closed)))
    }

    fn queue(&self, options: &Options) -> Option<mpsc::Sender<Publication>> {
        self.trigger
            .get()
            .filter(|trigger| trigger.is_same_client(options) && trigger.has_same_credentials(options))?;
        self.publications.lock().clone().filter(|queue| !queue.is_closed())
    }

    /// Publishes through `connection` until the broker fails to respond.
    pub(super) async fn serve(this: Option<&Self>, connection: &Connection<'_>) -> BrokerError {
        let Some(this) = this else { return pending().await };
        let (queue, mut publications) = mpsc::channel(1);
        *this.publications.lock() = Some(queue);

        while let Some(Publication { message, qos, result }) = publications.recv().await {
            let Ok(published) = timeout(PUBLISH_TIMEOUT, connection.publish(&message, qos)).await else { break };
            // The guest may have been cancelled.
            let _ = result.send(published);
        }
        BrokerError::Unresponsive(PUBLISH_TIMEOUT)
    }
}
