//! Reports the state of a container's triggers, as its readiness, in Events and in its log.

use std::{sync::Arc, time::Duration};

use cri::start_events::StartEvent;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::container::environment::ContainerResources;

/// Any publisher can cause a warning, so at most one of each reason is reported in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Status {
    container: Arc<ContainerResources>,
    /// The error of each connection, which is empty before its first attempt.
    connections: Mutex<Vec<Result<(), String>>>,
    recent_warnings: Mutex<Vec<(&'static str, Instant)>>,
}

/// Identifies a connection to a broker.
#[derive(Clone, Copy)]
pub(super) struct Connection(usize);

impl Status {
    pub fn new(container: Arc<ContainerResources>) -> Self {
        // A cron trigger has no connection, but reports warnings.
        container.health();
        Self { container, connections: Mutex::default(), recent_warnings: Mutex::default() }
    }

    /// The container is ready while all of its connections are up.
    pub fn add_connection(&self) -> Connection {
        let mut connections = self.connections.lock();
        connections.push(Err(String::new()));
        self.container.health().send_modify(|health| health.is_ready = false);
        Connection(connections.len() - 1)
    }

    pub fn connected(&self, Connection(index): Connection, message: String) {
        let mut connections = self.connections.lock();
        connections[index] = Ok(());

        // The kubelet may see only the latest change, which must not hide the failure of another connection.
        let failure = connections.iter().find_map(|state| state.as_ref().err().filter(|error| !error.is_empty()));
        let event = failure.map_or_else(|| event(false, "Subscribed", message), |error| unavailable(error));
        self.container.publish_health(Some(connections.iter().all(Result::is_ok)), event);
    }

    /// A repeated error is not reported again.
    pub fn disconnected(&self, Connection(index): Connection, error: String) {
        let mut connections = self.connections.lock();
        if connections[index].as_ref().err() != Some(&error) {
            self.container.report(&error);
            self.container.publish_health(Some(false), unavailable(&error));
            connections[index] = Err(error);
        }
    }

    pub fn warn(&self, reason: &'static str, message: String) {
        let mut recent = self.recent_warnings.lock();
        recent.retain(|(_, reported_at)| reported_at.elapsed() < WARNING_INTERVAL);
        if recent.iter().all(|(known, _)| *known != reason) {
            recent.push((reason, Instant::now()));
            self.container.warn(reason, message);
        }
    }
}

fn unavailable(error: &str) -> StartEvent {
    event(true, "BrokerUnavailable", error.to_owned())
}

fn event(is_warning: bool, reason: &str, message: String) -> StartEvent {
    StartEvent { is_warning, reason: reason.to_owned(), message }
}
