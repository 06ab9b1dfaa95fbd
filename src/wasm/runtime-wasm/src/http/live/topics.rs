//! The connection of each app's containers in this worker to the app's topics.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use component_base::SharedEntropy;
use futures::FutureExt;
use guest_data_relay::RelayClient;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::Semaphore};
use topic_log::{App, Call, Follower, Reply};

use super::hub::Hub;
use crate::runtime::RuntimeState;

/// Each running call has a connection to the agent, of which a namespace has a limited number.
const PUBLISHING_MAX: usize = 8;

/// The apps of a worker that use topics.
#[derive(Default)]
pub(crate) struct Topics(Mutex<HashMap<App, Weak<AppTopics>>>);

/// The topics of one app.
pub(super) struct AppTopics {
    app: App,
    agent: Arc<RelayClient>,
    entropy: SharedEntropy,
    executor: Handle,
    publishing: Semaphore,
    /// It exists, and receives messages, only while a client is subscribed.
    hub: Mutex<Weak<Hub>>,
}

impl Topics {
    pub(super) fn of(&self, app: &App, runtime: &RuntimeState) -> Arc<AppTopics> {
        let mut apps = self.0.lock();
        if let Some(topics) = apps.get(app).and_then(Weak::upgrade) {
            return topics;
        }

        let topics = Arc::new(AppTopics {
            app: app.clone(),
            agent: Arc::new(RelayClient::new(runtime.config.agent.clone(), &app.namespace)),
            entropy: runtime.config.entropy.clone(),
            executor: runtime.executors.shared.http.clone(),
            publishing: Semaphore::new(PUBLISHING_MAX),
            hub: Mutex::default(),
        });
        apps.retain(|_, topics| topics.strong_count() > 0);
        apps.insert(app.clone(), Arc::downgrade(&topics));
        topics
    }
}

impl AppTopics {
    /// Sends the body of a publish request once.
    pub async fn publish(&self, body: Bytes) -> Reply {
        let _permit = self.publishing.acquire().await;
        self.agent.clone().topics(self.app.request(Call::publish(body, &*self.entropy))).await
    }

    pub fn hub(&self) -> Arc<Hub> {
        let mut current = self.hub.lock();
        current.upgrade().unwrap_or_else(|| {
            let agent = self.agent.clone();
            let follower =
                Follower::new(Arc::new(move |request| agent.clone().topics(request).boxed()), self.app.clone());
            let hub = Arc::new(Hub::start(follower, &self.executor));
            *current = Arc::downgrade(&hub);
            hub
        })
    }
}
