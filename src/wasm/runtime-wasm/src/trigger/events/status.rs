//! Reports the state of a container's triggers, as its readiness, in Events, in metrics and in its log.
//!
//! A container with only message triggers is ready while all of its connections are up. One that also serves HTTP stays
//! ready during an outage, because its Service would otherwise lose all endpoints at once. It is unready only until each
//! broker has accepted it or proved unreachable, so that a revision with wrong credentials does not complete a rollout.

use std::{sync::Arc, time::Duration};

use cri::{health::BrokerState, start_events::StartEvent};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{container::environment::ContainerResources, trigger::invocation::DeadLetterStats};

/// Any publisher can cause a warning, so at most one of each reason is reported in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Status {
    container: Arc<ContainerResources>,
    serves_http: bool,
    connections: Mutex<Vec<ConnectionState>>,
    recent_warnings: Mutex<Vec<(&'static str, Instant)>>,
}

/// Identifies a connection to a broker.
#[derive(Clone, Copy)]
pub(super) struct Connection(usize);

impl Status {
    pub fn new(container: Arc<ContainerResources>, serves_http: bool) -> Self {
        Self { container, serves_http, connections: Mutex::default(), recent_warnings: Mutex::default() }
    }

    /// Must precede the container's start.
    pub fn add_connection(&self) -> Connection {
        let mut connections = self.connections.lock();
        connections.push(ConnectionState::new());
        self.publish(&connections, []);
        Connection(connections.len() - 1)
    }

    /// `limits` describes how the broker grants less than was requested. Unchanged limits cause no further Warning.
    pub fn connected(&self, Connection(index): Connection, message: String, limits: Option<String>) {
        let mut connections = self.connections.lock();
        let new_limits = connections[index].connect(limits);
        if let Some(limits) = &new_limits {
            self.container.report(limits);
        }

        let warning = new_limits.map(|limits| event(true, "BrokerLimited", limits));
        self.publish(&connections, [event(false, "Subscribed", message)].into_iter().chain(warning));
    }

    /// `is_rejected` means that the broker was reached and denied the client. A repeated error is not reported again.
    pub fn disconnected(&self, Connection(index): Connection, error: String, is_rejected: bool) {
        let mut connections = self.connections.lock();
        if connections[index].disconnect(error.clone(), is_rejected) {
            self.container.report(&error);
            self.publish(&connections, [event(true, "BrokerUnavailable", error)]);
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

    /// Sets the gauges of the workload's dead letters, which a container has only after the first call.
    pub fn set_dead_letters(&self, count: u64, bytes: u64) {
        *self.container.dead_letters.lock() = Some(DeadLetterStats { count, bytes });
    }

    fn publish(&self, connections: &[ConnectionState], events: impl IntoIterator<Item = StartEvent>) {
        self.container.health().send_modify(|health| {
            health.is_ready = connections.iter().all(|connection| connection.allows_readiness(self.serves_http));
            health.brokers = connections.iter().map(|connection| &connection.broker).max().cloned();
            for event in events {
                health.push_event(event);
            }
        });
    }
}

struct ConnectionState {
    broker: BrokerState,
    /// The limits of the last subscription, which outlast an outage.
    limits: Option<String>,
    was_accepted: bool,
    /// Stays set during a later outage, which does not correct the credentials.
    was_rejected: bool,
}

impl ConnectionState {
    fn new() -> Self {
        Self { broker: BrokerState::Connecting, limits: None, was_accepted: false, was_rejected: false }
    }

    /// Returns `limits` if they differ from those of the previous subscription.
    fn connect(&mut self, limits: Option<String>) -> Option<String> {
        self.was_accepted = true;
        self.broker = limits.clone().map_or(BrokerState::Connected, BrokerState::Limited);
        if self.limits == limits {
            return None;
        }
        self.limits.clone_from(&limits);
        limits
    }

    /// Returns whether the state has changed.
    fn disconnect(&mut self, error: String, is_rejected: bool) -> bool {
        let broker = BrokerState::Unavailable(error);
        let has_changed = self.broker != broker || (is_rejected && !self.was_rejected);
        self.broker = broker;
        self.was_rejected |= is_rejected;
        has_changed
    }

    fn allows_readiness(&self, serves_http: bool) -> bool {
        match self.broker {
            BrokerState::Connected | BrokerState::Limited(_) => true,
            BrokerState::Connecting => false,
            BrokerState::Unavailable(_) => serves_http && (self.was_accepted || !self.was_rejected),
        }
    }
}

fn event(is_warning: bool, reason: &str, message: String) -> StartEvent {
    StartEvent { is_warning, reason: reason.to_owned(), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the readiness with and without HTTP.
    fn readiness(state: &ConnectionState) -> [bool; 2] {
        [true, false].map(|serves_http| state.allows_readiness(serves_http))
    }

    #[test]
    fn only_an_http_server_becomes_ready_during_an_outage() {
        let mut state = ConnectionState::new();
        assert_eq!(readiness(&state), [false, false]);

        assert!(state.disconnect("connection refused".to_owned(), false));
        assert!(!state.disconnect("connection refused".to_owned(), false));
        assert_eq!(readiness(&state), [true, false]);
    }

    #[test]
    fn rejection_blocks_an_http_server_until_it_is_first_accepted() {
        let mut state = ConnectionState::new();
        state.disconnect("not authorized".to_owned(), true);
        assert_eq!(readiness(&state), [false, false]);
        state.disconnect("connection refused".to_owned(), false);
        assert_eq!(readiness(&state), [false, false]);

        state.connect(None);
        assert_eq!(readiness(&state), [true, true]);
        state.disconnect("not authorized".to_owned(), true);
        assert_eq!(readiness(&state), [true, false]);
    }

    #[test]
    fn unchanged_limits_are_not_reported_after_a_reconnect() {
        let limits = || Some("only QoS 0".to_owned());
        let mut state = ConnectionState::new();
        assert_eq!(state.connect(limits()), limits());

        state.disconnect("connection reset".to_owned(), false);
        assert_eq!(state.connect(limits()), None);
        assert_eq!(state.broker, BrokerState::Limited("only QoS 0".to_owned()));

        assert_eq!(state.connect(None), None);
        assert_eq!(state.connect(limits()), limits());
    }
}
