//! The health of a running container, as its runtime sees it. Coracle extension.
//!
//! No probe can observe whether a container's message triggers have their brokers. The runtime reports that in the
//! annotations of the container's status, and sends a container event for each change. The kubelet may miss any of
//! these statuses, so each one repeats the latest Events.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use crate::start_events::{MESSAGE_BYTES_MAX, StartEvent};

const REVISION: &str = "coracle.dev/health-revision";
const READY: &str = "coracle.dev/health-ready";
/// `STATE MESSAGE`.
const BROKERS: &str = "coracle.dev/health-brokers";
/// Present while [`Health::failing_requests`] is.
const FAILING_REQUESTS: &str = "coracle.dev/health-failing-requests";
/// The Event of the current revision, as `TYPE REASON MESSAGE`. Earlier releases have only this one.
const EVENT: &str = "coracle.dev/health-event";
/// Followed by the revision of an earlier Event.
const EARLIER_EVENT_PREFIX: &str = "coracle.dev/health-event-";

const EVENTS_MAX: usize = 16;
const REASON_BYTES_MAX: usize = 128;

/// The latest state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Increases with each change, because statuses can arrive out of order. A new runtime starts again at 0.
    pub revision: u64,
    /// Whether the container may be ready.
    pub is_ready: bool,
    /// The worst state of the container's broker connections, if it has any.
    pub brokers: Option<BrokerState>,
    /// Describes the failures while a large share of the container's requests fail.
    #[serde(default)]
    pub failing_requests: Option<String>,
    /// Oldest first.
    events: Vec<RecentEvent>,
}

/// The state of a connection to a broker, ordered from best to worst.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BrokerState {
    /// The subscription is active.
    Connected,
    /// The subscription is active, but the broker grants less than was requested, as the message describes.
    Limited(String),
    /// The first attempt has no result yet.
    Connecting,
    /// The last attempt or the connection has failed with this error.
    Unavailable(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RecentEvent {
    revision: u64,
    event: StartEvent,
    /// Only the kubelet sets this.
    #[serde(skip)]
    is_recorded: bool,
}

impl Health {
    /// Returns the initial state of a container, which is ready.
    pub fn ready() -> Self {
        Self { is_ready: true, ..Self::default() }
    }

    /// Starts a new revision with an Event for the kubelet to record.
    pub fn push_event(&mut self, event: StartEvent) {
        if self.events.len() >= EVENTS_MAX {
            self.events.remove(0);
        }
        self.revision += 1;
        self.events.push(RecentEvent { revision: self.revision, event, is_recorded: false });
    }

    /// Returns whether [`Self::take_new_events`] would return any.
    pub fn has_new_events(&self) -> bool {
        self.events.iter().any(|recent| !recent.is_recorded)
    }

    /// Returns the Events that have not been recorded, oldest first, and marks them as recorded.
    pub fn take_new_events(&mut self) -> Vec<StartEvent> {
        let mut events = Vec::new();
        for recent in self.events.iter_mut().filter(|recent| !recent.is_recorded) {
            recent.is_recorded = true;
            events.push(recent.event.clone());
        }
        events
    }

    /// Marks all but the latest Event as recorded, so that a restarted kubelet does not replay past failures.
    pub fn skip_earlier_events(&mut self) {
        for recent in self.events.iter_mut().rev().skip(1) {
            recent.is_recorded = true;
        }
    }

    /// Carries over the kubelet's state from the `previous` status of the same container.
    pub fn inherit(&mut self, previous: &Self) {
        for recent in &mut self.events {
            // The revision alone does not identify an Event, because a new runtime reuses it.
            let is_same = |old: &RecentEvent| old.revision == recent.revision && old.event == recent.event;
            let was_recorded = previous.events.iter().any(|old| old.is_recorded && is_same(old));
            recent.is_recorded |= was_recorded;
        }

        // A container that a new runtime has resumed stays in its Services while it reconnects.
        if self.brokers == Some(BrokerState::Connecting) {
            self.is_ready |= previous.is_ready;
        }
    }

    /// Truncates the state from a worker, which is not trusted, to the size that a status carries.
    pub fn truncate(&mut self) {
        self.events.truncate(EVENTS_MAX);
        self.events.shrink_to_fit();
        for RecentEvent { event, .. } in &mut self.events {
            event.reason = event.reason[..event.reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
            event.message = truncate(&event.message).to_owned();
        }
        if let Some(BrokerState::Limited(message) | BrokerState::Unavailable(message)) = &mut self.brokers {
            *message = truncate(message).to_owned();
        }
        self.failing_requests = self.failing_requests.as_deref().map(|message| truncate(message).to_owned());
    }

    /// Adds the state to the annotations of a container's status.
    pub fn encode(&self, annotations: &mut HashMap<String, String>) {
        annotations.insert(REVISION.to_owned(), self.revision.to_string());
        annotations.insert(READY.to_owned(), self.is_ready.to_string());
        if let Some(brokers) = &self.brokers {
            annotations.insert(BROKERS.to_owned(), brokers.encode());
        }
        if let Some(message) = &self.failing_requests {
            annotations.insert(FAILING_REQUESTS.to_owned(), truncate(message).to_owned());
        }

        for RecentEvent { revision, event, .. } in &self.events {
            let key =
                if *revision == self.revision { EVENT.to_owned() } else { format!("{EARLIER_EVENT_PREFIX}{revision}") };
            let kind = if event.is_warning { "Warning" } else { "Normal" };
            annotations.insert(key, format!("{kind} {} {}", event.reason, truncate(&event.message)));
        }
    }

    /// Returns `None` for a container whose health only probes determine.
    pub fn decode(annotations: &HashMap<String, String>) -> Option<Self> {
        let current: u64 = annotations.get(REVISION)?.parse().ok()?;
        let decode_event = |(key, text): (&String, &String)| {
            let revision = if key == EVENT { current } else { key.strip_prefix(EARLIER_EVENT_PREFIX)?.parse().ok()? };
            let (kind, rest) = text.split_once(' ')?;
            let (reason, message) = rest.split_once(' ')?;
            let event =
                StartEvent { is_warning: kind == "Warning", reason: reason.to_owned(), message: message.to_owned() };
            Some(RecentEvent { revision, event, is_recorded: false })
        };
        let mut events: Vec<_> = annotations.iter().filter_map(decode_event).collect();
        events.sort_by_key(|recent| recent.revision);

        let brokers = annotations.get(BROKERS).and_then(|text| BrokerState::decode(text));
        let failing_requests = annotations.get(FAILING_REQUESTS).cloned();
        let is_ready = annotations.get(READY)? == "true";
        Some(Self { revision: current, is_ready, brokers, failing_requests, events })
    }
}

impl BrokerState {
    fn encode(&self) -> String {
        match self {
            Self::Connected => "Connected".to_owned(),
            Self::Limited(message) => format!("Limited {}", truncate(message)),
            Self::Connecting => "Connecting".to_owned(),
            Self::Unavailable(error) => format!("Unavailable {}", truncate(error)),
        }
    }

    fn decode(text: &str) -> Option<Self> {
        match text.split_once(' ').unwrap_or((text, "")) {
            ("Connected", _) => Some(Self::Connected),
            ("Limited", message) => Some(Self::Limited(message.to_owned())),
            ("Connecting", _) => Some(Self::Connecting),
            ("Unavailable", error) => Some(Self::Unavailable(error.to_owned())),
            _ => None,
        }
    }
}

fn truncate(message: &str) -> &str {
    &message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(reason: &str) -> StartEvent {
        StartEvent { is_warning: true, reason: reason.to_owned(), message: "two words".to_owned() }
    }

    fn with_events(reasons: &[&str]) -> Health {
        let mut health = Health::ready();
        for reason in reasons {
            health.push_event(event(reason));
        }
        health
    }

    fn annotations(health: &Health) -> HashMap<String, String> {
        let mut annotations = HashMap::new();
        health.encode(&mut annotations);
        annotations
    }

    #[test]
    fn health_round_trips() {
        for brokers in [
            None,
            Some(BrokerState::Connected),
            Some(BrokerState::Limited("only QoS 0".to_owned())),
            Some(BrokerState::Connecting),
            Some(BrokerState::Unavailable("connection refused".to_owned())),
        ] {
            let health = Health { brokers, ..with_events(&["A", "B", "C"]) };
            assert_eq!(Health::decode(&annotations(&health)), Some(health));
        }
    }

    #[test]
    fn state_from_a_worker_is_bounded() {
        let long = || "€".repeat(10_000);
        let event = StartEvent { is_warning: true, reason: long(), message: long() };
        let events = vec![RecentEvent { revision: 1, event, is_recorded: false }; 100];
        let mut health = Health { brokers: Some(BrokerState::Unavailable(long())), events, ..Health::ready() };

        health.truncate();

        assert!(format!("{health:?}").len() < 32 << 10);
    }

    #[test]
    fn each_event_is_taken_once_although_statuses_are_missed() {
        let mut first = with_events(&["A"]);
        assert_eq!(first.take_new_events(), [event("A")]);

        let mut third = with_events(&["A", "B", "C"]);
        third.inherit(&first);
        assert_eq!(third.take_new_events(), [event("B"), event("C")]);
        assert!(!third.has_new_events());
    }

    #[test]
    fn only_the_latest_events_are_retained() {
        let mut health = with_events(&["Old"; EVENTS_MAX]);
        health.push_event(event("New"));

        let events = health.take_new_events();
        assert_eq!((events.len(), events.last()), (EVENTS_MAX, Some(&event("New"))));
    }

    #[test]
    fn restarted_kubelet_takes_only_the_latest_event() {
        let mut health = with_events(&["A", "B"]);
        health.skip_earlier_events();
        assert_eq!(health.take_new_events(), [event("B")]);
    }

    #[test]
    fn resumed_container_stays_ready_only_while_it_connects() {
        let is_ready = |brokers, previous: &Health| {
            let mut health = Health { brokers: Some(brokers), ..Health::default() };
            health.inherit(previous);
            health.is_ready
        };

        assert!(is_ready(BrokerState::Connecting, &Health::ready()));
        assert!(!is_ready(BrokerState::Connecting, &Health::default()));
        assert!(!is_ready(BrokerState::Unavailable(String::new()), &Health::ready()));
    }

    #[test]
    fn annotations_of_earlier_releases_are_read_and_written() {
        let released = [
            ("coracle.dev/health-revision", "1"),
            ("coracle.dev/health-ready", "true"),
            ("coracle.dev/health-event", "Warning A two words"),
        ];
        let released = HashMap::from(released.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut health = with_events(&["A"]);
        assert_eq!(annotations(&health), released);
        assert_eq!(Health::decode(&released).as_ref(), Some(&health));

        health.revision += 1;
        assert!(!annotations(&health).contains_key(EVENT), "an earlier kubelet would record it again");
    }
}
