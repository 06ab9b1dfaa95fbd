//! Reports the state of a container's triggers, as its readiness, in Events and in its log.

use std::{sync::Arc, time::Duration};

use cri::{health::Health, start_events::StartEvent};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::environment::ContainerResources;

/// Any publisher can cause a warning, so at most one of each reason is reported in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Status {
    container: Arc<ContainerResources>,
    health: watch::Sender<Health>,
    /// The error of each connection, which is empty before its first attempt.
    connections: Mutex<Vec<Result<(), String>>>,
    recent_warnings: Mutex<Vec<(&'static str, Instant)>>,
}

/// Identifies a connection to a broker.
#[derive(Clone, Copy)]
pub(super) struct Connection(usize);

impl Status {
    pub fn new(container: Arc<ContainerResources>) -> Self {
        let health = watch::Sender::new(Health { is_ready: true, ..Health::default() });
        Self { container, health, connections: Mutex::default(), recent_warnings: Mutex::default() }
    }

    pub fn subscribe(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    /// The container is ready while all of its connections are up.
    pub fn add_connection(&self) -> Connection {
        let mut connections = self.connections.lock();
        connections.push(Err(String::new()));
        self.health.send_modify(|health| health.is_ready = false);
        Connection(connections.len() - 1)
    }

    pub fn connected(&self, Connection(index): Connection, message: String) {
        let mut connections = self.connections.lock();
        connections[index] = Ok(());

        // The kubelet may see only the latest change, which must not hide the failure of another connection.
        let failure = connections.iter().find_map(|state| state.as_ref().err().filter(|error| !error.is_empty()));
        let event = failure.map_or_else(|| event(false, "Subscribed", message), |error| unavailable(error));
        self.publish(Some(connections.iter().all(Result::is_ok)), event);
    }

    /// A repeated error is not reported again.
    pub fn disconnected(&self, Connection(index): Connection, error: String) {
        let mut connections = self.connections.lock();
        if connections[index].as_ref().err() != Some(&error) {
            self.container.report(&error);
            self.publish(Some(false), unavailable(&error));
            connections[index] = Err(error);
        }
    }

    pub fn warn(&self, reason: &'static str, message: String) {
        let mut recent = self.recent_warnings.lock();
        recent.retain(|(_, reported_at)| reported_at.elapsed() < WARNING_INTERVAL);
        if recent.iter().all(|(known, _)| *known != reason) {
            recent.push((reason, Instant::now()));
            self.container.report(&message);
            self.publish(None, event(true, reason, message));
        }
    }

    fn publish(&self, is_ready: Option<bool>, event: StartEvent) {
        self.health.send_modify(|health| {
            *health = Health {
                revision: health.revision + 1,
                is_ready: is_ready.unwrap_or(health.is_ready),
                event: Some(event),
            };
        });
    }
}

fn unavailable(error: &str) -> StartEvent {
    event(true, "BrokerUnavailable", error.to_owned())
}

fn event(is_warning: bool, reason: &str, message: String) -> StartEvent {
    StartEvent { is_warning, reason: reason.to_owned(), message }
}
